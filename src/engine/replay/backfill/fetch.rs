//! The requesting side of a backfill and of a handover.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

use super::absorb::Selection;
use super::exchange::{Kind, Part, Status};
use super::rounds::Input;
use super::{Backfill, Fetched, Queries, Query};
use crate::base::domain::ReplicationMode;
use crate::base::ids::{InstanceId, RoomKey};
use crate::engine::replay::Replay;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::ledger::{Host, Ledger, Record, Sighting};
use crate::engine::replay::log::Message;
use crate::engine::replay::log::emitters::Summary;
use crate::engine::replay::session::verdict::Loss;
use crate::engine::replay::{Contact, State, instance_of, is_linked, observe};
use crate::peers::peer::Peer;
use crate::quic::wire::decode_body;
use crate::quic::wire::extensions::Extension;

/// The retry delay for a server that has no link, or whose response was lost.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How often a response looks whether this server has read an emitter's burst, and for how long.
const BURST_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_BURST_WAIT: Duration = Duration::from_secs(60);
/// About how many bytes of queries go into one request. Every server accepts a frame of 512 KiB.
const QUERY_BYTES: usize = 256 << 10;
/// How many losses of a handover are recorded while the lock is held.
const LOSSES_PER_TURN: usize = 4096;

/// The parts of a complete response.
#[derive(Default)]
pub(crate) struct Response {
    status: Option<Status>,
    records: Vec<Record>,
    sightings: Vec<Sighting>,
    pub(crate) losses: Vec<(RoomKey, Loss)>,
    /// Each with its age in milliseconds.
    pub(crate) messages: Vec<(Message, u32)>,
    emitters_version: Option<u64>,
    emitters: Vec<Summary>,
    single_host_until: Option<Stamp>,
    single_domain_until: Option<Stamp>,
}

impl Replay {
    /// Sends a backfill to one server, and retries until it has responded or the round no longer needs it.
    pub(in crate::engine::replay) async fn fetch(
        self: Arc<Self>,
        backfill: Arc<Backfill>,
        server: InstanceId,
    ) {
        let round = backfill.round;
        while self.with_state(|state, _| state.rounds.is_open(round) && state.ledger.is_alive(server)) {
            if let Some(peer) = self.linked_peer(server)
                && let Some(fetched) =
                    self.fetch_queries(&peer, &backfill.queries, &backfill.responders).await
            {
                self.apply(&mut self.state.lock(), Input::Responded { round, server, fetched });
                return;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    pub(in crate::engine::replay) fn linked_peer(&self, server: InstanceId) -> Option<Arc<Peer>> {
        self.router.peers().into_iter().find(|peer| is_linked(peer) && instance_of(peer) == server)
    }

    /// Fetches the whole log of a draining server, except for the messages of servers that stay. Returns whether everything arrived.
    pub(in crate::engine::replay) async fn fetch_log(&self, peer: &Arc<Peer>) -> bool {
        let alive = self.with_state(|state, _| state.ledger.alive().collect::<Vec<_>>());
        let mut fetched = Fetched::default();
        let is_complete = self.fetch_once(peer, &alive, None, &mut fetched).await.is_some();
        self.add_losses(&fetched.losses).await;
        is_complete
    }

    /// Records the losses of another server's log.
    pub(in crate::engine::replay) async fn add_losses(&self, losses: &[(RoomKey, Loss)]) {
        for losses in losses.chunks(LOSSES_PER_TURN) {
            self.with_state(|state, _| {
                losses.iter().for_each(|(room, loss)| state.log.add_loss(*room, *loss))
            });
            yield_now().await;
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
        &self,
        peer: &Arc<Peer>,
        alive: &[InstanceId],
        queries: Option<Vec<Query>>,
        fetched: &mut Fetched,
    ) -> Option<()> {
        let id = instance_of(peer);
        let response = self
            .response_to(peer, self.with_state(|state, now| state.fetch(peer, alive, queries, now)))
            .await?;
        if let Some(status) = response.status {
            fetched.watermark =
                Some(fetched.watermark.map_or(status.watermark, |first| first.min(status.watermark)));
            peer.set_replica(status.has_replay);
            let mut state = self.state.lock();
            state.merge(id, status, response.sightings, response.records, self.router.clock.now_us());
            let until = response.single_host_until.filter(|_| !state.handover.is_draining);
            state.ledger.place(id, until.map(|until| Host { ip: peer.advertise.ip(), until }));
            state.ledger.observe(id, observe(peer));
            let holds =
                !state.handover.is_draining || peer.replication_mode.get() >= ReplicationMode::CrossDomain;
            let until = response.single_domain_until.filter(|_| holds);
            state.ledger.note_single_domain(id, until);
        }
        for losses in response.losses.chunks(LOSSES_PER_TURN) {
            self.hold_for_losses(&mut self.state.lock(), id, losses);
        }
        fetched.losses.extend(response.losses);
        // Emitters come first, because their messages to the queried rooms must not overtake earlier ones to other rooms.
        if let Some(version) = response.emitters_version {
            self.wait_for_bursts(id, &response.emitters).await;
            self.fetch_journals(peer, &response.emitters).await?;
            self.compare_emitters(&response.emitters);
            self.state.lock().contacts.entry(id).or_default().emitters_version = version;
            fetched.covers_emitters = true;
        } else {
            self.compare_emitters(&self.summarize(&response.messages));
        }
        self.absorb(response.messages, Selection::Rooms(id)).await;
        Some(())
    }

    /// Waits until this server has read the bursts of emitters as far as another one. Copies from that server's log would overtake the
    /// commands among them, and it may have evicted messages that are still on their way here.
    async fn wait_for_bursts(&self, server: InstanceId, summaries: &[Summary]) {
        if summaries.is_empty() {
            return;
        }
        let is_sending = |emitter: &Peer| {
            self.router.clock.now_ms() < emitter.burst_until_ms.load(Ordering::Relaxed) && is_linked(emitter)
        };
        let mut emitters = self.directory.emitters();
        wait_while_behind(|| {
            emitters.retain(|emitter| {
                is_sending(emitter) && {
                    let origin = instance_of(emitter).event_origin();
                    let summary = summaries.iter().find(|it| it.newest.origin == origin);
                    summary.is_some_and(|it| self.with_state(|state, _| state.emitters.behind(it).is_some()))
                }
            });
            if !emitters.is_empty() {
                self.apply(&mut self.state.lock(), Input::Deferred(server));
            }
            !emitters.is_empty()
        })
        .await;
    }

    /// Fetches the emitter messages that a server has and this one lacks. Mostly, their direct copies are just in flight.
    async fn fetch_journals(&self, peer: &Arc<Peer>, summaries: &[Summary]) -> Option<()> {
        let behind: Vec<_> = self.with_state(|state, _| {
            // A new server leaves the past where it is. The backfills of its clients fetch what their rooms need.
            let is_new = state.rounds.settled() == Stamp::ZERO && state.sessions.is_empty();
            summaries
                .iter()
                .filter(|_| !is_new)
                .filter_map(|summary| state.emitters.behind(summary))
                .collect()
        });
        if !behind.is_empty() {
            let response = self.response_to(peer, Kind::Journals(behind)).await?;
            self.absorb(response.messages, Selection::Journals).await;
        }
        Some(())
    }

    /// For a server that sends no summaries: what its response shows of the emitter messages since the start of this server.
    fn summarize(&self, messages: &[(Message, u32)]) -> Vec<Summary> {
        let now = self.with_state(|_, now| now);
        let uptime_ms = self.router.clock.now_us() / 1000;
        let recent = messages
            .iter()
            .filter(|(it, age_ms)| it.offset.stamp().is_none() && u64::from(*age_ms) <= uptime_ms);
        recent.map(|(it, _)| Summary { newest: it.offset, first_arrival: now, last_arrival: now }).collect()
    }

    pub(in crate::engine::replay) async fn response_to(
        &self,
        peer: &Arc<Peer>,
        kind: Kind,
    ) -> Option<Response> {
        let mut request = self.request(peer, kind)?;
        let mut response = Response::default();
        while let Some((_, parts)) = request.next(|body| decode_body::<Vec<Part>>(body)).await {
            for part in parts {
                match part {
                    Part::Status(status) => response.status = Some(status),
                    Part::Server(record) => response.records.push(record),
                    Part::Loss(room, loss) => response.losses.push((RoomKey(room), loss)),
                    Part::Message(message, age_ms) => response.messages.push((message, age_ms)),
                    Part::EmittersVersion(version) => response.emitters_version = Some(version),
                    Part::Emitter(summary) => response.emitters.push(summary),
                    Part::Arrival(stamp) => {
                        response
                            .messages
                            .last_mut()
                            .into_iter()
                            .for_each(|(message, _)| message.arrival = stamp);
                    }
                    Part::SingleHostUntil(stamp) => response.single_host_until = Some(stamp),
                    Part::Host(host) => {
                        response.records.last_mut().into_iter().for_each(|it| it.host = Some(host))
                    }
                    Part::Sighting(sighting) => response.sightings.push(sighting),
                    Part::SingleDomainUntil(stamp) => response.single_domain_until = Some(stamp),
                    Part::ServerSite(site) => {
                        if let Some(record) = response.records.last_mut() {
                            record.site = Some(site);
                        }
                    }
                    Part::SightingSite(site) => {
                        if let Some(sighting) = response.sightings.last_mut() {
                            sighting.site = Some(site);
                        }
                    }
                    Part::Accepted | Part::TakenOver(_) | Part::BackedUp(_) => {}
                }
            }
        }
        request.missing.is_empty().then_some(response)
    }
}

impl State {
    /// The request for a server. It leaves out the messages of the `alive` ones, and of the unreachable ones, which no other log has whole.
    fn fetch(&self, peer: &Peer, alive: &[InstanceId], queries: Option<Vec<Query>>, now: Stamp) -> Kind {
        let id = instance_of(peer);
        let Contact { ledger_version: version, emitters_version, .. } =
            self.contacts.get(&id).copied().unwrap_or_default();
        let others = alive.iter().copied().filter(|server| *server != id);
        let alive = others.chain([self.own]).chain(self.ledger.unreachable()).collect();
        if peer.knows(Extension::Witness) {
            Kind::FetchWithSightings {
                version,
                emitters_version,
                alive,
                queries,
                absent: self.ledger.absent(now),
            }
        } else if peer.knows(Extension::Retention) {
            Kind::FetchWithEmitters { version, emitters_version, alive, queries }
        } else {
            Kind::Fetch { version, alive, queries }
        }
    }

    /// Merges another server's view of the cluster.
    fn merge(
        &mut self,
        from: InstanceId,
        status: Status,
        sightings: Vec<Sighting>,
        mut records: Vec<Record>,
        now_us: u64,
    ) {
        self.observe(status.stamp, now_us);
        let now = self.clock.now(now_us);
        self.ledger.merge_horizon(from, status.horizon);
        self.ledger.describe(from, Some(status.has_replay), Some(status.epoch));
        self.contacts.entry(from).or_default().ledger_version = status.version;
        self.ledger.note_running(from, status.stamp);
        self.ledger.responded(from);
        let settled = self.rounds.settled();
        let is_unseen = |ledger: &Ledger, id, end: Option<Stamp>| {
            u64::from(settled > Stamp::ZERO && end > Some(settled) && !ledger.contains(id))
        };
        for sighting in sightings.into_iter().filter(|sighting| sighting.id != self.own) {
            self.ledger.unseen_ends += is_unseen(&self.ledger, sighting.id, sighting.lost);
            self.ledger.sight(from, sighting, now);
        }
        self.ledger.confirm_lost(from);
        // The rule for crashes depends on the order of the ends.
        records.sort_by_key(|record| record.ended.map(|(_, stamp)| stamp));
        for record in records.into_iter().filter(|record| record.id != self.own) {
            self.ledger.unseen_ends += is_unseen(&self.ledger, record.id, record.ended.map(|_| record.gone));
            self.ledger.merge_from(from, record, now);
        }
        // That server issues positions that omit the messages of a running server.
        if status.lost.iter().any(|id| *id == self.own || self.ledger.is_linked(*id)) {
            self.ledger.horizon.lost_until = now;
        }
    }
}

async fn wait_while_behind(mut is_behind: impl FnMut() -> bool) {
    let end = Instant::now() + LONGEST_BURST_WAIT;
    while Instant::now() < end && is_behind() {
        sleep(BURST_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_backfill_waits_for_a_burst_for_at_most_a_minute() {
        for (lag_s, wait_s) in [(0, 0), (7, 7), (600, 60)] {
            let begin = Instant::now();
            wait_while_behind(|| begin.elapsed() < Duration::from_secs(lag_s)).await;
            assert_eq!(begin.elapsed(), Duration::from_secs(wait_s));
        }
    }
}
