//! Backfill compatibility with 0.2.0 servers, which have no logical clock, no ledger and no handover.
//!
//! They request one room at a time, with the server event [`LEGACY_REQUEST`]. Its payload has the room key and a cursor, and the response
//! is a list of [`Part`]s. All times are microseconds on the responder's monotonic clock.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::base::ids::{InstanceId, NamespaceId, RoomKey};
use crate::engine::replay::backfill::absorb::Selection;
use crate::engine::replay::boundary::PeerView;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::ledger::Record;
use crate::engine::replay::log::{Entry, Message};
use crate::engine::replay::offset::{Encoded, Offset};
use crate::engine::replay::range::{Cursor, Floor};
use crate::engine::replay::session::needs::{Fetched, Queries, Query};
use crate::engine::replay::verdict::{Incomplete, Loss};
use crate::engine::replay::{Replay, ReplayState, instance_of};
use crate::engine::{OutgoingRequest, Reply, ResponseStream, Targets, everyone};
use crate::peers::peer::Peer;
use crate::quic::wire::{EndStatus, Op, PayloadKind, decode_body, encode_body, list, parts};

pub(crate) const LEGACY_REQUEST: &str = "\x01missed";
/// The number of concurrent room requests.
const PARALLEL: usize = 64;
/// The most clocks that 0.2.0 takes from a response.
const MAX_CLOCKS: usize = 1024;

#[derive(Serialize, Deserialize)]
pub(crate) enum Part {
    About {
        /// The time of the newest message that was evicted, in any room.
        dropped_us: Option<i64>,
        clocks: Vec<(InstanceId, Clock)>,
    },
    Message(LegacyMessage),
}

/// The monotonic clock of another server.
#[derive(Serialize, Deserialize)]
pub(crate) struct Clock {
    ahead_us: i64,
    /// When the server was last known.
    known_us: i64,
}

/// A [`Message`] with a time instead of a stamp, and with its offset in the payload.
#[derive(Serialize, Deserialize)]
pub(crate) struct LegacyMessage {
    offset: Offset,
    at_us: i64,
    #[serde(deserialize_with = "list::read")]
    rooms: SmallVec<u64, 1>,
    #[serde(deserialize_with = "list::read")]
    except: SmallVec<u64, 1>,
    sender: u64,
    kind: PayloadKind,
    #[serde(deserialize_with = "list::read")]
    attachments: SmallVec<u32, 4>,
    payload: Bytes,
}

impl LegacyMessage {
    /// `epoch` is the stamp at which the clock of the times was 0.
    fn of(message: &Message, epoch: i64) -> Option<Self> {
        let Message { offset, stamp, rooms, except, sender, kind, attachments, .. } = message.clone();
        let (at_us, payload) = (stamp.on_clock(epoch), message.encoded().with_trailer(Some(offset))?);
        Some(Self { offset, at_us, rooms, except, sender, kind, attachments, payload })
    }

    fn into_message(self, epoch: i64) -> Option<Message> {
        let Self { offset, at_us, rooms, except, sender, kind, attachments, payload } = self;
        let (_, payload) =
            Encoded { kind, attachments: &attachments, payload: &payload }.without_trailer()?;
        let stamp = offset.stamp().unwrap_or_else(|| Stamp::of_clock(at_us, epoch));
        Some(Message {
            offset,
            stamp,
            arrival: Stamp::ZERO,
            rooms,
            except,
            sender,
            kind,
            attachments,
            payload,
            digests: Default::default(),
        })
    }
}

/// The messages in a response, for `crate::fuzz`.
#[cfg(any(test, fuzzing))]
pub(crate) fn decode(bytes: &[u8]) -> Vec<Message> {
    let _ = decode_body::<(u64, Vec<(InstanceId, u64)>)>(bytes);
    let message = |part| if let Part::Message(message) = part { message.into_message(0) } else { None };
    decode_body::<Vec<Part>>(bytes).unwrap_or_default().into_iter().filter_map(message).collect()
}

impl Replay {
    /// Responds to a backfill of a 0.2.0 server. A loss in the room and the horizon both count as evicted there.
    pub(in crate::engine::replay) fn serve_legacy(&self, payload: &[u8], reply: &Reply) {
        if !self.is_enabled() {
            return;
        }
        let Ok((room, cursor)) = decode_body::<(u64, Vec<(InstanceId, u64)>)>(payload) else {
            return reply.end_as(EndStatus::Failed);
        };
        let (room, cursor) = (RoomKey(room), Cursor::from_iter(cursor));
        let (about, entries, epoch) = self.lock().legacy_response(room, &cursor);
        let messages =
            entries.iter().filter_map(|entry| LegacyMessage::of(&entry.message, epoch)).map(Part::Message);
        reply.respond_with_list(parts(std::iter::once(about).chain(messages).collect()));
    }

    /// Fetches from an older server. Messages of the other `alive` servers come from these. `None` if a response is missing.
    pub(in crate::engine::replay) async fn fetch_legacy(
        self: &Arc<Self>,
        peer: &Arc<Peer>,
        queries: &Queries,
        alive: &[InstanceId],
        fetched: &mut Fetched,
    ) -> Option<()> {
        let queries: Vec<_> = queries.values().collect();
        for chunk in queries.chunks(PARALLEL) {
            let requests: Vec<_> = chunk
                .iter()
                .map(|(ns, query)| self.request_legacy(peer, ns, query))
                .collect::<Option<_>>()?;
            let mut messages = Vec::new();
            for ((ns, query), request) in chunk.iter().zip(requests) {
                let mut parts = Vec::new();
                let missing =
                    request.all(|body| decode_body::<Vec<Part>>(body), |_, more| parts.extend(more)).await;
                let room = RoomKey(query.room);
                if !missing.is_empty() {
                    return None;
                }
                let losses = self.with_state(|state, now| {
                    if parts.is_empty() {
                        // A server with the namespace that does not respond keeps nothing.
                        let has_namespace = self.router.rooms.routes.has_clients(peer.slot, ns.everyone());
                        return Some(Vec::from_iter(has_namespace.then(|| loss(now, Incomplete::Unkept))));
                    }
                    let peers: Vec<_> = self.router.peers().iter().map(|peer| instance_of(peer)).collect();
                    state.read_legacy(&self.view(peer), &peers, parts, &mut messages)
                })?;
                fetched.losses.extend(losses.into_iter().map(|loss| (room, loss)));
            }
            let (id, own) = (instance_of(peer), self.origin());
            let is_other =
                |origin: InstanceId| origin != id && (origin == own || alive.binary_search(&origin).is_ok());
            messages.retain(|(Message { offset, .. }, _)| {
                !is_other(offset.origin) && !is_other(offset.origin.event_origin())
            });
            self.absorb(messages, Selection::Rooms(id)).await;
        }
        Some(())
    }

    fn request_legacy(
        self: &Arc<Self>,
        peer: &Arc<Peer>,
        ns: &NamespaceId,
        query: &Query,
    ) -> Option<ResponseStream> {
        let (names, to) = ([LEGACY_REQUEST].into(), everyone(ns.path(), PayloadKind::Native));
        let outgoing =
            OutgoingRequest { op: Op::ServerEvent, names, to, targets: Targets::Instance(peer), here: false };
        self.rpc
            .request(
                outgoing,
                Some(self.link.resume_window),
                &encode_body(&(query.room, &query.cursor)).ok()?,
            )
            .ok()
    }
}

impl ReplayState {
    /// The first part of a response, its messages, and the epoch of their times.
    fn legacy_response(&mut self, room: RoomKey, cursor: &Cursor) -> (Part, Vec<Arc<Entry>>, i64) {
        let now = self.now();
        let Self { log, ledger, clock, .. } = self;
        let epoch = clock.epoch.as_epoch();
        // That server knows by itself which messages are too old.
        let losses =
            log.losses(room).filter(|loss| loss.reason != Incomplete::Expired).map(|loss| loss.stamp);
        let dropped = losses
            .chain([ledger.horizon().lost_until, ledger.horizon().unkept_until])
            .max()
            .filter(|stamp| *stamp > Stamp::ZERO);
        let clock = |record: Record| {
            let known_us = record.ended.map_or(now, |(_, stamp)| stamp).on_clock(epoch);
            Some((record.id, Clock { ahead_us: epoch.saturating_sub(record.epoch?), known_us }))
        };
        let mut clocks: Vec<_> = ledger.records(0).filter_map(clock).collect();
        clocks.sort_by_key(|(_, clock)| std::cmp::Reverse(clock.known_us));
        clocks.truncate(MAX_CLOCKS);
        let about = Part::About { dropped_us: dropped.map(|stamp| stamp.on_clock(epoch)), clocks };
        let entries = log
            .lists(room)
            .iter()
            .flat_map(|list| list.after(cursor.get(&list.origin).copied(), Floor::default()));
        (about, entries.cloned().collect::<Vec<_>>(), epoch)
    }

    /// Adds the messages of a response to `messages`, and returns its losses. `None` while the clock of the server is not measured.
    fn read_legacy(
        &mut self,
        from: &PeerView<'_>,
        peers: &[InstanceId],
        parts: Vec<Part>,
        messages: &mut Vec<(Message, u32)>,
    ) -> Option<Vec<Loss>> {
        let now = self.now();
        let epoch = self.legacy_epoch(from)?;
        self.ledger.describe(from.id, None, Some(epoch));
        let mut losses = vec![loss(now.minus_us(self.retention_us()), Incomplete::Expired)];
        for part in parts {
            match part {
                Part::About { dropped_us, clocks } => {
                    losses.extend(
                        dropped_us.map(|at_us| loss(Stamp::of_clock(at_us, epoch), Incomplete::Evicted)),
                    );
                    self.learn_clocks(clocks, peers, epoch, now);
                }
                Part::Message(message) => {
                    let Some(message) = message.into_message(epoch) else { continue };
                    let age_ms = u32::try_from(now.us_since(message.stamp) / 1000).unwrap_or(u32::MAX);
                    messages.push((message, age_ms));
                }
            }
        }
        Some(losses)
    }

    /// Adds the servers that ended before this one learned of them. Clients may have their tickets.
    fn learn_clocks(
        &mut self,
        clocks: Vec<(InstanceId, Clock)>,
        peers: &[InstanceId],
        epoch: i64,
        now: Stamp,
    ) {
        for (id, Clock { ahead_us, known_us }) in clocks.into_iter().take(MAX_CLOCKS) {
            if id != self.own && !self.ledger.contains(id) && !peers.contains(&id) {
                let gone = Stamp::of_clock(known_us, epoch).min(now);
                self.ledger.merge(Record::crashed(id, gone, epoch.saturating_sub(ahead_us)), now);
            }
        }
    }
}

fn loss(stamp: Stamp, reason: Incomplete) -> Loss {
    Loss { stamp, offset: None, reason }
}
