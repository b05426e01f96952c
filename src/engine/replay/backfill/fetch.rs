//! The requesting side of a backfill and of a handover.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

use super::absorb::Selection;
use super::exchange::{Kind, Part};
use super::requester::Response;
use super::rounds::Input;
use crate::base::ids::{InstanceId, RoomKey};
use crate::engine::replay::log::Message;
use crate::engine::replay::log::emitters::Summary;
use crate::engine::replay::session::needs::{Backfill, Fetched, Queries, Query};
use crate::engine::replay::verdict::Loss;
use crate::engine::replay::{Replay, instance_of, is_linked};
use crate::peers::peer::Peer;
use crate::quic::wire::decode_body;

/// The retry delay for a server that has no link, or whose response was lost.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How often a response looks whether this server has read an emitter's burst, and for how long. Meanwhile `rejoin` can return
/// `pending`. After that time, the copies from other logs can overtake the emitter's commands.
const BURST_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_BURST_WAIT: Duration = Duration::from_secs(60);
/// About how many bytes of queries go into one request. Every server accepts a frame of 512 KiB.
const QUERY_BYTES: usize = 256 << 10;
/// How many losses of a handover are recorded while the lock is held.
const LOSSES_PER_TURN: usize = 4096;
/// How many fetched messages are logged while the lock is held.
const MESSAGES_PER_TURN: usize = 256;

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
                && let (Some(fetched), Some(())) = tokio::join!(
                    biased;
                    self.fetch_queries(&peer, &backfill.queries, &backfill.responders),
                    self.fetch_removals(&peer)
                )
                && self.fetch_room_list(&peer).await.is_some()
            {
                self.lock().apply(Input::Responded { round, server, fetched });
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
        let (log, removals) = tokio::join!(biased; self.fetch_once(peer, &alive, None, &mut fetched), self.fetch_removals(peer));
        self.add_losses(&fetched.losses).await;
        log.and(removals).is_some()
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

    /// Logs fetched messages, which come with their ages in milliseconds.
    pub(in crate::engine::replay) async fn absorb(
        &self,
        mut messages: Vec<(Message, u32)>,
        selection: Selection,
    ) {
        // The two origins of a server share its stamps, and the emitter after its shutdown comes last.
        messages.sort_by_key(|(Message { offset, .. }, _)| (offset.stamp().is_none(), offset.number));
        let received_ms = self.lock().log_time_ms();
        let mut messages = messages.into_iter().peekable();
        while messages.peek().is_some() {
            self.with_state(|state, _| {
                state.absorb(messages.by_ref().take(MESSAGES_PER_TURN), received_ms, selection)
            });
            yield_now().await;
        }
    }

    /// Asks a server that was apart for the rooms to which it has emitted.
    async fn fetch_room_list(&self, peer: &Arc<Peer>) -> Option<()> {
        let id = instance_of(peer);
        while self.state.read(|state| state.ledger.pending_room_list(id).is_some()) {
            // Many rounds can be waiting for this server, and one list serves all.
            let _turn = peer.replay.turn_to_list_rooms().await;
            let Some(pending) = self.state.read(|state| state.ledger.pending_room_list(id)) else { break };
            let response = self.response_to(peer, Kind::Rooms { after: pending.heard_until }).await?;
            self.lock().accept_room_list(id, pending, response.is_accepted.then_some(response.losses));
        }
        Some(())
    }

    async fn fetch_queries(
        self: &Arc<Self>,
        peer: &Arc<Peer>,
        queries: &Queries,
        responders: &[InstanceId],
    ) -> Option<Fetched> {
        let mut fetched = Fetched::default();
        let mut rest = queries.values().peekable();
        loop {
            let (mut chunk, mut bytes) = (Vec::new(), 0);
            while let Some(query) = rest.next_if(|_| bytes < QUERY_BYTES) {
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
        let mut response = self
            .response_to(peer, self.with_state(|state, now| state.fetch(id, alive, queries, now)))
            .await?;
        if let Some(status) = &response.status {
            fetched.watermark =
                Some(fetched.watermark.map_or(status.watermark, |first| first.min(status.watermark)));
            peer.replay.note_log(status.has_replay);
            self.lock().merge_response(&self.view(peer), &mut response);
        }
        for losses in response.losses.chunks(LOSSES_PER_TURN) {
            self.lock().absorb_losses(id, losses);
        }
        fetched.losses.extend(response.losses);
        let has_peers = || !self.router.peers().is_empty();
        // Emitters come first, because their messages to the queried rooms must not overtake earlier ones to other rooms.
        if let Some(version) = response.emitters_version {
            self.wait_for_bursts(id, &response.emitters).await;
            self.fetch_journals(peer, &response.emitters).await?;
            let mut state = self.lock();
            state.compare_emitters(id, &response.emitters, has_peers);
            state.contacts.entry(id).or_default().emitters_version = version;
            fetched.covers_emitters = true;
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
        let is_sending =
            |emitter: &Peer| emitter.burst.is_under_way(self.router.clock.now_ms()) && is_linked(emitter);
        let origin_of = |emitter: &Arc<Peer>| instance_of(emitter).event_origin();
        let mut emitters = self.directory.emitters();
        let origins: Vec<_> = emitters.iter().map(origin_of).collect();
        wait_while_behind(|| {
            emitters.retain(|emitter| {
                is_sending(emitter)
                    && self.with_state(|state, _| {
                        state.emitters.may_lag(origin_of(emitter), &origins, summaries)
                    })
            });
            if !emitters.is_empty() {
                self.lock().apply(Input::Deferred(server));
            }
            !emitters.is_empty()
        })
        .await;
    }

    /// Fetches the emitter messages that a server has and this one lacks. Mostly, their direct copies are just in flight.
    async fn fetch_journals(&self, peer: &Arc<Peer>, summaries: &[Summary]) -> Option<()> {
        let behind = self.with_state(|state, _| state.missing_journals(summaries));
        if !behind.is_empty() {
            let response = self.response_to(peer, Kind::Journals(behind)).await?;
            self.absorb(response.messages, Selection::Journals).await;
        }
        Some(())
    }

    pub(in crate::engine::replay) async fn response_to(
        &self,
        peer: &Arc<Peer>,
        kind: Kind,
    ) -> Option<Response> {
        let mut request = self.request(peer, kind)?;
        let mut response = Response::default();
        while let Some((_, parts)) = request.next(|body| decode_body::<Vec<Part>>(body)).await {
            response.add_batch(parts);
        }
        request.missing.is_empty().then_some(response)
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
