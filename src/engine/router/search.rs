//! The search of a new server for its cluster. Meanwhile handshakes wait, and the server retains its messages for the servers that it finds.
//! Volatile messages are not retained. A call or a list also waits for the end of the search.
//!
//! Invariant: a peer that is added during the search gets each message once, because a message is retained and routed under the lock that
//! also covers the addition.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, watch};

use super::Router;
use crate::base::ids::Seq;
use crate::peers::peer::Peer;
use crate::quic::wire::Frame;

/// The most handshakes that wait. Each holds a connection.
const MAX_HANDSHAKES: usize = 4096;
/// The retained messages may take a quarter of the frame memory budget.
const MEMORY_DIVISOR: usize = 4;

pub(crate) struct Search {
    /// A copy of `state` for each emit.
    is_on: AtomicBool,
    state: watch::Sender<bool>,
    handshakes: Semaphore,
    messages: Mutex<EarlyMessages>,
}

#[derive(Default)]
pub(crate) struct EarlyMessages {
    /// The newest messages.
    frames: VecDeque<Early>,
    bytes: usize,
    /// The number of older ones, which were dropped at the memory limit.
    dropped: u64,
}

struct Early {
    frame: Frame,
    /// Its position in the emit order.
    number: u64,
    /// The time of its emit, by which another server withholds it from the clients that have joined since.
    at_ms: u64,
}

impl Default for Search {
    fn default() -> Self {
        Self {
            is_on: AtomicBool::new(false),
            state: watch::Sender::new(false),
            handshakes: Semaphore::new(MAX_HANDSHAKES),
            messages: Mutex::default(),
        }
    }
}

impl Search {
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Acquire)
    }

    /// Lets a handshake wait for the end of the search. Returns false at once if too many wait. Cancel safe.
    #[cfg_attr(
        not(any(test, feature = "status")),
        expect(dead_code, reason = "only a web server has handshakes")
    )]
    pub(crate) async fn admit_handshake(&self) -> bool {
        if !self.is_on() {
            return true;
        }
        let Ok(_place) = self.handshakes.try_acquire() else { return false };
        let _ = self.state.subscribe().wait_for(|is_on| !is_on).await;
        true
    }
}

impl Router {
    /// Begins the search before the first peer, or ends it for good.
    pub(crate) fn set_searching(&self, is_on: bool) {
        let _changes = self.changes.lock();
        let mut messages = self.search.messages.lock();
        *messages = EarlyMessages::default();
        self.search.is_on.store(is_on, Ordering::Release);
        self.search.state.send_replace(is_on);
        self.set_peers(Vec::clone(&self.peers.load()));
    }

    /// Retains a message during the search. Hold the result until the message is queued for the present peers.
    #[inline]
    pub(crate) fn retain_early(
        &self,
        frame: impl FnOnce() -> Option<Frame>,
    ) -> Option<MutexGuard<'_, EarlyMessages>> {
        let mut messages = self.early_messages()?;
        self.add_early(&mut messages, frame()?);
        Some(messages)
    }

    pub(crate) fn add_early(&self, messages: &mut EarlyMessages, frame: Frame) {
        frame.queued(2);
        messages.bytes += frame.len();
        let (number, at_ms) = (self.rooms.routes.next_number(), self.clock.now_ms());
        messages.frames.push_back(Early { frame, number, at_ms });
        while messages.bytes > self.config.memory_bytes / MEMORY_DIVISOR
            && let Some(oldest) = messages.frames.pop_front()
        {
            messages.bytes -= oldest.frame.len();
            messages.dropped += 1;
        }
    }

    /// Queues the retained messages for a new peer. Hold the result until the peer is in the route table.
    pub(super) fn send_early(&self, peer: &Peer) -> Option<MutexGuard<'_, EarlyMessages>> {
        let messages = self.early_messages()?;
        // A server that returns after its eviction has some of them, and a gap for the others.
        if peer.last() == Seq(0) {
            let now_ms = self.clock.now_ms();
            if messages.dropped > 0 {
                self.lost(peer, &peer.miss(messages.dropped, now_ms), None);
            }
            peer.begin_window(now_ms);
            for Early { frame, number, at_ms } in &messages.frames {
                // A new peer's queue is open.
                let _ = peer.push(frame.clone(), *number, Some(*at_ms), || now_ms);
            }
        }
        Some(messages)
    }

    /// `None` after the search. No peer is added while the result is held.
    #[inline]
    pub(crate) fn early_messages(&self) -> Option<MutexGuard<'_, EarlyMessages>> {
        self.search.is_on().then(|| self.search.messages.lock()).filter(|_| self.search.is_on())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use futures_util::FutureExt;
    use futures_util::future::join_all;
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::base::event::Event;
    use crate::base::ids::NamespaceId;
    use crate::node::Node;
    use crate::quic::fake_network::addr;
    use crate::quic::wire::BroadcastHeader;
    use crate::tests::simulation::{server, simulate};

    fn emit(node: &Node, bytes: usize) {
        let header = BroadcastHeader { ns: "/", ..BroadcastHeader::default() };
        node.engine().router.emit(&NamespaceId::new("/").unwrap(), &[], header, &Bytes::from(vec![0; bytes]));
    }

    /// No server has the namespace.
    fn received(node: &Node) -> u64 {
        node.engine().router.counters.no_namespace.load(Ordering::Relaxed)
    }

    #[test]
    fn handshakes_wait_for_the_cluster_and_all_its_servers_get_the_earlier_messages() {
        simulate(async |network, [a, b]| {
            network.set_rule(|_| None);
            let new = server(&network, 3).seeds([addr(1)]).start().await.unwrap();
            let mut handshake = std::pin::pin!(new.engine().router.search.admit_handshake());
            (0..3).for_each(|_| emit(&new, 1));
            sleep(Duration::from_secs(2)).await;
            assert_eq!((&mut handshake).now_or_never(), None);
            network.set_rule(|_| Some(Duration::from_millis(1)));
            assert!(handshake.await && new.is_ready());
            sleep(Duration::from_secs(1)).await;
            assert_eq!([&a, &b].map(received), [3, 3]);

            let later = server(&network, 4).seeds([addr(1)]).start().await.unwrap();
            sleep(Duration::from_secs(5)).await;
            assert_eq!((later.members().len(), received(&later)), (4, 0));
        });
    }

    #[test]
    fn a_limited_number_of_handshakes_wait_for_a_limited_time() {
        simulate(async |network, []| {
            let begun = Instant::now();
            let node = server(&network, 1).seeds([addr(2)]).start().await.unwrap();
            let search = &node.engine().router.search;
            let admitted = join_all((0..=MAX_HANDSHAKES).map(|_| search.admit_handshake())).await;
            assert_eq!(admitted.iter().filter(|it| **it).count(), MAX_HANDSHAKES);
            assert_eq!(begun.elapsed().as_secs_f64().round(), 10.0);
        });
    }

    #[test]
    fn handshakes_wait_3_s_on_the_only_seed_and_not_on_a_server_that_leaves() {
        simulate(async |network, []| {
            let first = server(&network, 1).seeds([addr(1)]).start().await.unwrap();
            for (pause_ms, is_on) in [(2_900, true), (400, false)] {
                sleep(Duration::from_millis(pause_ms)).await;
                assert_eq!(first.engine().router.search.is_on(), is_on);
            }
            let leaving = server(&network, 2).seeds([addr(9)]).start().await.unwrap();
            leaving.leave();
            sleep(Duration::from_millis(1)).await;
            assert!(!leaving.engine().router.search.is_on());
        });
    }

    #[test]
    fn messages_beyond_the_memory_limit_are_a_gap() {
        simulate(async |network, [old]| {
            let mut events = old.events();
            network.set_rule(|_| None);
            let config = crate::Config { memory_bytes: 4 << 20, ..Default::default() };
            let new = server(&network, 2).config(config).seeds([addr(1)]).start().await.unwrap();
            (0..30).for_each(|_| emit(&new, 100_000));
            network.set_rule(|_| Some(Duration::from_millis(1)));
            while !matches!(events.recv().await.unwrap(), Event::Gap { frames: 20, outgoing: false, .. }) {}
            sleep(Duration::from_secs(5)).await;
            assert_eq!(received(&old), 10);
        });
    }
}
