//! The backfill wire protocol: this server's requests, and its responses to other servers.
//!
//! A request is a server event with a [`Request`] as its payload. The response is a stream of [`Part`]s. Servers that do not know the event
//! end it without a part.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use smallvec::smallvec;
use tokio::task::yield_now;
use tokio::time::sleep;

use super::backfill::{Fetched, Queries, Query};
use super::catch_up::form;
use super::ledger::{End, Record};
use super::log::{Entry, Message};
use super::verdict::{Horizon, Incomplete, Loss};
use super::{State, instance_of, is_linked};
use crate::base::hash::HashSet;
use crate::base::ids::{InstanceId, RoomKey};
use crate::engine::replay::Replay;
use crate::engine::{OutgoingRequest, Reply, ResponseStream, Targets, everyone, servers};
use crate::peers::peer::Peer;
use crate::quic::wire::extensions::Extension;
use crate::quic::wire::{EndStatus, Op, PayloadKind, RESPONSE_BYTES, decode_body, encode_body};

/// The name of the server event. Older servers in Node.js would take a name that begins with a zero byte for one of their own.
pub(super) const REQUEST: &str = "\x01replay";
/// The retry delay for a server that has no link, or whose response was lost.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long a fetched message of an emitter waits for earlier ones that come directly.
const IN_FLIGHT_TIME: Duration = Duration::from_millis(100);
/// About how many bytes of queries go into one request. Every server accepts a frame of 512 KiB.
const QUERY_BYTES: usize = 256 << 10;
/// How many fetched messages are logged while the lock is held.
const MESSAGES_PER_TURN: usize = 256;

#[derive(Serialize, Deserialize)]
pub(super) struct Request {
    stamp: u64,
    horizon: Horizon,
    has_replay: bool,
    /// See [`State::was_apart_from`].
    was_apart: bool,
    /// Whether the sender has emitter messages from before it knew of the receiver: see [`State::first_direct_us`].
    has_strays: bool,
    kind: Kind,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Kind {
    /// Requests the ledger changes since `version`, and messages and losses. Those of the `alive` servers are fetched from these servers
    /// directly. `queries` is `None` in a handover, which takes all rooms.
    Fetch { version: u64, alive: Vec<InstanceId>, queries: Option<Vec<Query>> },
    /// Requests that the receiver fetch the whole log, once the `predecessors` have ended: the servers whose log the sender has taken over.
    /// It responds with [`Part::Accepted`], and later with [`Part::TakenOver`].
    TakeOver { predecessors: Vec<InstanceId> },
    /// Announces that the sender has handed its log over. It has no response.
    HandedOver(End),
    /// Reports that the sender, an emitter, has lost messages that no server has. It has no response.
    EmitterLoss,
    /// Reports that the sender, an emitter, has sent messages of this origin before it knew of the receiver. It has no response.
    EmittedBeforeLink(InstanceId),
}

#[derive(Serialize, Deserialize)]
pub(super) enum Part {
    Status(Status),
    Server(Record),
    /// A room, and a loss there.
    Loss(u64, Loss),
    /// A message and its age in milliseconds.
    Message(Message, u32),
    Accepted,
    /// With the stamp at which the fetch began.
    TakenOver(u64),
}

#[derive(Serialize, Deserialize)]
pub(super) struct Status {
    stamp: u64,
    /// The sender has queued all its messages up to this stamp before this response.
    watermark: u64,
    horizon: Horizon,
    has_replay: bool,
    epoch: i64,
    version: u64,
    /// The servers that the sender has declared lost.
    lost: Vec<InstanceId>,
}

/// A part that is not encoded yet.
enum Outgoing {
    Part(Part),
    Entry(Arc<Entry>),
}

/// Decodes a request and a response, for `crate::fuzz`. Returns the number of messages.
#[cfg(any(test, fuzzing))]
pub(crate) fn decode(bytes: &[u8]) -> usize {
    let _ = decode_body::<Request>(bytes);
    let _ = serde_json::from_slice(bytes).map(|field| super::ResumeRequest::read(&field));
    let mut messages = super::legacy::decode(bytes);
    for part in decode_body::<Vec<Part>>(bytes).unwrap_or_default() {
        if let Part::Message(message, _) = part {
            messages.push(message);
        }
    }
    let mut log = super::log::ReplayLog::new(1_000);
    for message in &messages {
        let _ = (message.encoded().escaped(), form(message, super::Version::Current));
        log.add(message.clone(), 0);
        log.evict();
    }
    messages.len()
}

impl Replay {
    /// Sends a backfill request to one server, and retries until it has responded or the backfill no longer needs it.
    pub(super) async fn fetch(self: Arc<Self>, id: u64, server: InstanceId) {
        loop {
            let needed = self.with_state(|state, _| {
                let backfill = state.backfills.get(&id).filter(|_| state.ledger.is_alive(server))?;
                Some((Arc::clone(&backfill.queries), Arc::clone(&backfill.responders)))
            });
            let Some((queries, responders)) = needed else { return };
            let peer =
                self.router.peers().into_iter().find(|peer| !peer.is_dead() && instance_of(peer) == server);
            if let Some(peer) = peer.filter(|peer| peer.link().is_some())
                && let Some(fetched) = self.fetch_queries(&peer, &queries, &responders).await
            {
                let mut state = self.state.lock();
                let Some(backfill) = state.backfills.get_mut(&id) else { return };
                backfill.outstanding.remove(&server);
                backfill.watermark = backfill.watermark.min(fetched.watermark.unwrap_or(u64::MAX));
                for (room, loss) in fetched.losses {
                    backfill.losses.entry(room).or_default().push(loss);
                }
                return;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Fetches the whole log of a draining server, except for the messages of servers that stay. Returns whether everything arrived.
    pub(super) async fn fetch_log(self: &Arc<Self>, peer: &Arc<Peer>) -> bool {
        let alive = self.with_state(|state, _| state.ledger.alive().collect::<Vec<_>>());
        let mut fetched = Fetched::default();
        let is_complete = self.fetch_once(peer, &alive, None, &mut fetched).await.is_some();
        let (mut state, at_ms) = (self.state.lock(), self.log_time_ms() - self.time_ms());
        for (room, loss) in fetched.losses {
            state.log.add_loss(room, loss, at_ms);
        }
        state.log.evict();
        is_complete
    }

    /// Sends a request to one server.
    pub(super) fn request(self: &Arc<Self>, peer: &Arc<Peer>, kind: Kind) -> Option<ResponseStream> {
        let (has_replay, ns) = (self.is_enabled(), servers());
        // Nobody waits for the reports of an emitter. Without a timeout, they count as messages if the link loses them.
        let is_report = matches!(kind, Kind::EmitterLoss | Kind::EmittedBeforeLink(_));
        let timeout = (!is_report).then_some(self.link.resume_window);
        let request = self.with_state(|state, stamp| Request {
            stamp,
            horizon: state.ledger.horizon,
            has_replay,
            was_apart: state.was_apart_from(peer, self.time_ms()),
            has_strays: state.first_direct_us.is_some_and(|since_us| since_us < peer.added_us),
            kind,
        });
        let (names, to) = (smallvec![REQUEST], everyone(ns.path(), PayloadKind::Native));
        let outgoing =
            OutgoingRequest { op: Op::ServerEvent, names, to, targets: Targets::Instance(peer), here: false };
        self.rpc.request(outgoing, timeout, &encode_body(&request).ok()?).ok()
    }

    /// Responds to a request of another server.
    pub(super) fn serve(self: &Arc<Self>, from: &Arc<Peer>, payload: &[u8], reply: &Reply) {
        let Ok(Request { stamp, horizon, has_replay, was_apart, has_strays, kind }) = decode_body(payload)
        else {
            return reply.end_as(EndStatus::Failed);
        };
        let (mut state, now_us, id) = (self.state.lock(), self.router.clock.now_us(), instance_of(from));
        if matches!(kind, Kind::EmitterLoss) {
            state.ledger.horizon.lost_until = state.clock.next(now_us);
            return self.report_gap(&mut state);
        }
        if let Kind::EmittedBeforeLink(origin) = kind {
            if state.mark_known(origin) {
                return self.fetch_earlier(&mut state, origin);
            }
            // A later message arrived first, and its backfill may have overtaken earlier messages in flight to other servers.
            state.refetch();
            return self.wake.notify_one();
        }
        state.observe(stamp, now_us);
        self.activate(&mut state);
        let now = state.clock.now(now_us);
        if self.is_enabled() {
            state.ledger.set_linked(id, is_linked(from), now);
            state.ledger.describe(id, Some(has_replay), None);
            state.ledger.merge_horizon(id, horizon);
            if has_strays && state.mark_known(id) {
                state.refetch();
            }
            if was_apart && state.was_apart_from(from, self.time_ms()) && state.ledger.diverge(id, now) {
                self.report_gap(&mut state);
            }
            self.wake.notify_one();
        }
        match kind {
            Kind::Fetch { version, alive, queries } => {
                from.set_replica(has_replay);
                let parts = self.response(&state, now, version, &alive, queries);
                drop(state);
                reply.spawn(Arc::clone(self).send_parts(parts, reply.clone()));
            }
            Kind::TakeOver { predecessors } => {
                from.end_replica();
                if self.is_enabled() && !state.is_draining {
                    reply.spawn(Arc::clone(self).take_over(Arc::clone(from), predecessors, reply.clone()));
                }
            }
            Kind::HandedOver(end) => {
                from.end_replica();
                state.report_end(id, end, now);
            }
            Kind::EmitterLoss | Kind::EmittedBeforeLink(_) => {}
        }
    }

    /// Logs fetched messages, and sends them to the connected clients that have missed them.
    pub(super) async fn absorb(&self, mut messages: Vec<(Message, u32)>) {
        messages.sort_by_key(|(message, _)| message.offset);
        // A fetched emitter message could overtake earlier ones in flight to this server. But it may also have gone only to other servers.
        let is_ahead = |state: &State, Message { offset, .. }: &Message| {
            state.direct.get(&offset.origin).is_some_and(|(last, _)| offset.number > *last)
        };
        if self.with_state(|state, _| messages.iter().any(|(message, _)| is_ahead(state, message))) {
            sleep(IN_FLIGHT_TIME).await;
        }
        let mut messages = messages.into_iter().peekable();
        while messages.peek().is_some() {
            self.with_state(|state, _| {
                for (message, age_ms) in messages.by_ref().take(MESSAGES_PER_TURN) {
                    self.absorb_one(state, message, self.log_time_ms() - i64::from(age_ms));
                }
                state.log.evict();
            });
            yield_now().await;
        }
    }

    fn absorb_one(&self, state: &mut State, message: Message, at_ms: i64) {
        let offset = message.offset;
        if state.log.has_dropped(&message) {
            return;
        }
        let (entry, true) = state.log.add(message, at_ms) else { return };
        let message = &entry.message;
        let members = message.rooms().filter_map(|room| state.members.get(&room)).flatten();
        let mut lacking: Vec<_> = members
            .copied()
            .filter(|id| state.sessions.get(id).is_some_and(|it| it.lacks(message)))
            .collect();
        lacking.sort_unstable();
        lacking.dedup();
        for id in lacking {
            self.with_session(state, id, |session, cx| {
                if form(message, session.version).is_some_and(|event| !session.send_live(event)) {
                    session.hold(offset, cx);
                }
            });
        }
    }

    async fn fetch_queries(
        self: &Arc<Self>,
        peer: &Arc<Peer>,
        queries: &Queries,
        responders: &[InstanceId],
    ) -> Option<Fetched> {
        let mut fetched = Fetched::default();
        if peer.lacks(Extension::Replay) {
            // An empty request is the barrier.
            self.fetch_once(peer, &[], Some(Vec::new()), &mut fetched).await?;
            self.fetch_legacy(peer, queries, responders, &mut fetched).await?;
            return Some(fetched);
        }
        let mut rest = queries.values().peekable();
        loop {
            let (mut chunk, mut bytes) = (Vec::new(), 0);
            while let Some((_, query)) = rest.next_if(|_| bytes < QUERY_BYTES) {
                bytes += 32 + 16 * query.cursor.len();
                chunk.push(query.clone());
            }
            let alive = if chunk.is_empty() { &[] } else { responders };
            self.fetch_once(peer, alive, Some(chunk), &mut fetched).await?;
            if rest.peek().is_none() {
                return Some(fetched);
            }
        }
    }

    /// `None` if the response is missing or incomplete.
    async fn fetch_once(
        self: &Arc<Self>,
        peer: &Arc<Peer>,
        alive: &[InstanceId],
        queries: Option<Vec<Query>>,
        fetched: &mut Fetched,
    ) -> Option<()> {
        let id = instance_of(peer);
        let (version, own) =
            self.with_state(|state, _| (state.merged.get(&id).copied().unwrap_or(0), state.own));
        let alive = alive.iter().copied().filter(|server| *server != id).chain([own]).collect();
        let mut request = self.request(peer, Kind::Fetch { version, alive, queries })?;
        let (mut status, mut records, mut messages) = (None, Vec::new(), Vec::new());
        while let Some((_, parts)) = request.next(|body| decode_body::<Vec<Part>>(body)).await {
            for part in parts {
                match part {
                    Part::Status(new) => status = Some(new),
                    Part::Server(record) => records.push(record),
                    Part::Loss(room, loss) => fetched.losses.push((RoomKey(room), loss)),
                    Part::Message(message, age_ms) => messages.push((message, age_ms)),
                    Part::Accepted | Part::TakenOver(_) => {}
                }
            }
        }
        if !request.missing.is_empty() {
            return None;
        }
        if let Some(status) = status {
            fetched.watermark =
                Some(fetched.watermark.map_or(status.watermark, |first| first.min(status.watermark)));
            peer.set_replica(status.has_replay);
            self.state.lock().merge(id, status, records, self.router.clock.now_us());
        }
        self.absorb(messages).await;
        Some(())
    }

    fn response(
        &self,
        state: &State,
        now: u64,
        version: u64,
        alive: &[InstanceId],
        queries: Option<Vec<Query>>,
    ) -> Vec<Outgoing> {
        let State { ledger, log, .. } = state;
        let status = Status {
            stamp: now,
            watermark: state.watermark(now),
            horizon: ledger.horizon,
            has_replay: self.is_enabled(),
            epoch: state.clock.epoch.cast_signed(),
            version: ledger.version,
            lost: ledger.lost().collect(),
        };
        let mut parts = vec![Outgoing::Part(Part::Status(status))];
        parts.extend(ledger.records(version).map(|record| Outgoing::Part(Part::Server(record))));
        let is_whole_log = queries.is_none();
        let all = |room: RoomKey| Query { room: room.0, position: 0, first_readable: 0, cursor: Vec::new() };
        let skipped: HashSet<InstanceId> = alive.iter().flat_map(|id| [*id, id.event_origin()]).collect();
        let mut sent = HashSet::default();
        for query in queries.unwrap_or_else(|| log.rooms().map(all).collect()) {
            let (room, cursor) = (RoomKey(query.room), query.cursor());
            let floor = query.position.max(query.first_readable.saturating_sub(1));
            let is_needed = |loss: &Loss| {
                loss.stamp > floor
                    && loss.offset.map_or(!is_whole_log, |offset| !skipped.contains(&offset.origin))
            };
            parts.extend(
                log.losses(room).filter(is_needed).map(|loss| Outgoing::Part(Part::Loss(room.0, loss))),
            );
            for list in log.lists(room).iter().filter(|list| !skipped.contains(&list.origin)) {
                let entries = list.after(cursor.get(&list.origin).copied(), floor);
                let mut is_new = |Entry { message, .. }: &Entry| {
                    message.stamp >= query.first_readable
                        && (message.rooms.len() == 1 || sent.insert(message.offset))
                };
                parts.extend(entries.filter(|entry| is_new(entry)).cloned().map(Outgoing::Entry));
            }
        }
        if is_whole_log {
            parts.extend(log.old_losses().map(|(room, loss)| Outgoing::Part(Part::Loss(room.0, loss))));
        }
        parts
    }

    /// Sends the parts in batches, under the requester's flow control.
    async fn send_parts(self: Arc<Self>, parts: Vec<Outgoing>, reply: Reply) {
        let (now_ms, largest) = (self.log_time_ms(), self.router.config.limits.max_frame_bytes);
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for part in parts {
            let size = if let Outgoing::Entry(entry) = &part { entry.message.bytes() } else { 32 };
            if bytes + size > RESPONSE_BYTES && !batch.is_empty() {
                send_batch(&reply, &std::mem::take(&mut batch)).await;
                bytes = 0;
            }
            bytes += size;
            match part {
                Outgoing::Part(part) => batch.push(part),
                // The response has a longer header than the broadcast had.
                Outgoing::Entry(entry)
                    if size + 1024 + entry.message.rooms.len() + entry.message.except.len() > largest =>
                {
                    let loss = entry.message.loss(Incomplete::Evicted);
                    batch.extend(entry.message.rooms.iter().map(|room| Part::Loss(*room, loss)));
                }
                Outgoing::Entry(entry) => {
                    let age_ms = u32::try_from(now_ms - entry.at_ms).unwrap_or(0);
                    batch.push(Part::Message(entry.message.clone(), age_ms));
                }
            }
        }
        send_batch(&reply, &batch).await;
    }
}

pub(super) async fn send_batch(reply: &Reply, parts: &[Part]) {
    match encode_body(&parts) {
        Ok(body) => reply.respond(body).await,
        Err(_) => reply.end_as(EndStatus::Failed),
    }
}

impl State {
    /// Merges another server's view of the cluster.
    fn merge(&mut self, from: InstanceId, status: Status, mut records: Vec<Record>, now_us: u64) {
        self.observe(status.stamp, now_us);
        let now = self.clock.now(now_us);
        self.ledger.merge_horizon(from, status.horizon);
        self.ledger.describe(from, Some(status.has_replay), Some(status.epoch));
        self.merged.insert(from, status.version);
        // The rule for crashes depends on the order of the ends.
        records.sort_by_key(|record| record.ended.map(|(_, stamp)| stamp));
        for record in records.into_iter().filter(|record| record.id != self.own) {
            self.ledger.merge(record, now);
        }
        // That server issues positions that omit the messages of a running server.
        if status.lost.iter().any(|id| *id == self.own || self.ledger.is_linked(*id)) {
            self.ledger.horizon.lost_until = now;
        }
    }

    fn report_end(&mut self, id: InstanceId, end: End, now: u64) {
        if let End::HandedOver { successor, .. } = end
            && successor != self.own
        {
            self.ledger.merge(
                Record { id: successor, ended: None, gone: 0, has_replay: Some(true), epoch: None },
                now,
            );
        }
        self.ledger.farewell(id, end, now);
    }
}
