//! Keeps a tap open on every server, and merges their events.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::copies::Deduplicator;
use super::{Batch, REQUEST, TappedEvent};
use crate::base::ids::NodeId;
use crate::engine::rpc::fan_in::ServerKey;
use crate::engine::rpc::fan_in::{ClusterSubscription, Source, Sources, subscribe_to_all};
use crate::engine::rpc::missing::MissingReason;
use crate::engine::rpc::{OutgoingRequest, Rpc, Targets, everyone};
use crate::quic::wire::{BroadcastHeader, Op, PayloadKind, decode_body};

/// An update from the tap on one server.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Tapped {
    /// The tap is open.
    Opened,
    Event(TappedEvent),
    /// This many events were skipped, because the subscriber was too slow.
    LeftOut(u64),
    /// The tap has ended, or cannot be opened. The subscriber retries while the server is alive.
    Closed(MissingReason),
}

/// Taps a room on all servers, until the future is dropped.
pub(crate) async fn subscribe(rpc: &Arc<Rpc>, ns: &str, room: &str, output: mpsc::Sender<(NodeId, Tapped)>) {
    let (rpc, ns, room) = (Arc::clone(rpc), ns.to_owned(), room.to_owned());
    subscribe_to_all(&Arc::new(Subscriber {
        rpc,
        ns,
        room,
        output,
        sources: Default::default(),
        dedup: Default::default(),
    }))
    .await;
}

struct Subscriber {
    rpc: Arc<Rpc>,
    ns: String,
    room: String,
    output: mpsc::Sender<(NodeId, Tapped)>,
    /// For each server: whether its events have already been reported as missing.
    sources: Sources<AtomicBool>,
    dedup: Mutex<Deduplicator>,
}

impl Subscriber {
    async fn send(&self, source: &Source<AtomicBool>, tapped: Tapped) {
        // Fails if the receiver is gone. Then the caller drops this future.
        let _ = self.output.send((source.id.clone(), tapped)).await;
    }

    async fn report_missing(&self, source: &Source<AtomicBool>, tapped: Tapped) {
        if !source.state.swap(true, Ordering::Relaxed) {
            self.send(source, tapped).await;
        }
    }

    fn is_new(&self, server: ServerKey, event: &TappedEvent) -> bool {
        let hash = || xxh3_64_with_seed(&event.start, event.bytes);
        event.emitter.as_deref().is_none_or(|emitter| self.dedup.lock().is_new(server, emitter, hash()))
    }
}

impl ClusterSubscription for Subscriber {
    type State = AtomicBool;

    fn rpc(&self) -> &Rpc {
        &self.rpc
    }

    fn sources(&self) -> &Sources<AtomicBool> {
        &self.sources
    }

    async fn subscribe(self: &Arc<Self>, source: &Source<AtomicBool>) {
        let Some(peer) = &source.peer else { return };
        tokio::select! {
            () = peer.linked() => {}
            () = tokio::time::sleep(self.rpc.config.timeout) => {}
        }
        if !peer.has_linked() {
            return self.report_missing(source, Tapped::Closed(MissingReason::Unreachable)).await;
        }
        let to =
            BroadcastHeader { rooms: [self.room.as_str()].into(), ..everyone(&self.ns, PayloadKind::Native) };
        let outgoing = OutgoingRequest {
            op: Op::ServerEvent,
            names: [REQUEST].into(),
            to,
            targets: Targets::Instance(peer),
            here: false,
        };
        let Ok(mut request) = self.rpc.request(outgoing, None, &Bytes::new()) else { return };
        while let Some((_, Batch { events, left_out })) =
            request.next(|body| decode_body::<Batch>(body)).await
        {
            if events.is_empty() {
                source.state.store(false, Ordering::Relaxed);
                self.dedup.lock().opened(source.key);
                self.send(source, Tapped::Opened).await;
            }
            for event in events {
                if self.is_new(source.key, &event) {
                    self.send(source, Tapped::Event(event)).await;
                }
            }
            if left_out > 0 {
                self.send(source, Tapped::LeftOut(left_out)).await;
            }
        }
        self.dedup.lock().closed(source.key);
        let reason = request.missing.first().map_or(MissingReason::Left, |missing| missing.reason);
        self.report_missing(source, Tapped::Closed(reason)).await;
    }

    async fn gone(&self, source: &Source<AtomicBool>) {
        self.sources.remove(source.key);
    }
}
