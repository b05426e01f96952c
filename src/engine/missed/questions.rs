//! Questions to the other servers: what was emitted to a room lately?
//!
//! The answers go into the history of this server, and all clients that come back to the room at the same time share a question.
//!
//! A question is a server event. Its payload has the key of the room, and the last number of each run that the asker has. The answer is a list
//! of [`Part`]s.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use smallvec::smallvec;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::Kept;
use super::clocks::Clock;
use crate::engine::{Ask, Engine, Missing, MissingReason, OpenRequest, Reply, Request, Targets, everyone};
use crate::hash::HashSet;
use crate::ids::{NodeId, RoomKey, RunId};
use crate::peers::peer::Peer;
use crate::rooms::history::{Message, Seen};
use crate::tasks;
use crate::wire::{EndStatus, Op, PayloadKind, decode_body, encode_body, parts};

/// The name of the server event that asks for messages. Servers that do not know it end without an answer. Older servers in Node.js would take a
/// name that begins with a zero byte for one of their own.
pub(in crate::engine) const QUESTION: &str = "\x01missed";
/// How long clients wait for the answers of other servers. What comes later is delivered then.
const PATIENCE: Duration = Duration::from_millis(300);
/// How long they wait if the only servers without an answer did not answer the last question either.
const LITTLE_PATIENCE: Duration = Duration::from_millis(30);
/// The shortest time between two questions about a room. Clients that come back in the meantime share the next one.
const PAUSE: Duration = Duration::from_millis(100);
/// How long the answer of a new server waits for its first heartbeats. On a busy machine, they can take a second.
const CLOCK_TIMEOUT: Duration = Duration::from_secs(2);
const CLOCK_PAUSE: Duration = Duration::from_millis(5);
/// The most runs of servers that a question names.
const MOST_RUNS: usize = 4096;
/// How long a question waits for a server that stands still.
const LONGEST: Duration = Duration::from_secs(20);

/// How far a question is answered.
#[derive(Debug, Clone)]
pub(crate) struct QuestionState {
    pub(crate) stage: QuestionStage,
    /// This server has every message to the room since this time, on its clock. `i64::MAX` if some may be missing at any time.
    pub(crate) whole_since_us: i64,
    /// The runs of servers that have not answered. When the question is over, it may help to ask again.
    pub(crate) silent: Arc<[RunId]>,
}

impl Default for QuestionState {
    fn default() -> Self {
        Self { stage: QuestionStage::Asked, whole_since_us: i64::MAX, silent: Arc::default() }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum QuestionStage {
    Asked,
    /// The servers that answer quickly have answered.
    Enough,
    Over,
}

/// A question that is not asked yet.
pub(super) struct Question {
    progress: watch::Sender<QuestionState>,
    /// What all clients that wait for it have seen.
    seen: Seen,
}

/// Which messages to a room this server has.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Coverage {
    /// Every message since this time.
    since_us: i64,
    /// Of some runs, also every message with a higher number than this.
    above: Seen,
}

impl Coverage {
    pub(super) fn since(since_us: i64) -> Self {
        Self { since_us, above: Seen::default() }
    }
}

/// A question on the wire: the key of the room, and the last message of each run that the sender does not need.
type Asking = (u64, Vec<(RunId, u64)>);

/// A part of the answer of a server. Times are on its own clock.
#[derive(Serialize, Deserialize)]
enum Part {
    About {
        /// The time of the newest message that it had to drop.
        dropped_us: Option<i64>,
        /// The clocks that it remembers.
        clocks: Vec<(RunId, Clock)>,
    },
    Message(Message),
}

/// Decodes a question, and the messages in an answer, for `crate::fuzz`.
#[cfg(any(test, fuzzing))]
pub(crate) fn decode(bytes: &[u8]) -> Vec<Message> {
    let _ = decode_body::<Asking>(bytes);
    let parts: Vec<Part> = decode_body(bytes).unwrap_or_default();
    parts
        .into_iter()
        .filter_map(|part| if let Part::Message(message) = part { Some(message) } else { None })
        .collect()
}

/// Since when the servers that have answered have every message.
#[derive(Debug, Clone, Copy)]
struct Whole {
    /// The start of the first of them. Nobody knows what was emitted before.
    up_us: i64,
    /// The oldest message that all of them still keep.
    kept_us: i64,
}

impl Whole {
    fn since_us(self) -> i64 {
        self.up_us.max(self.kept_us)
    }
}

impl Engine {
    /// Answers the question of another server.
    pub(in crate::engine) fn answer_missed(&self, request: &Request<'_, '_>, reply: &Reply) {
        let Some(kept) = self.missed.of(request.head.to.ns) else { return };
        let Ok((room, has)) = decode_body::<Asking>(request.payload) else {
            return reply.end_as(EndStatus::Failed);
        };
        let clocks = self.clocks();
        let log = kept.lock();
        let messages = log.history.to_room(RoomKey(room), &has.into_iter().collect());
        let about = Part::About { dropped_us: log.history.dropped_us, clocks };
        drop(log);
        let messages = messages.iter().map(|message| Part::Message(Message::clone(message)));
        reply.answer_list(parts(std::iter::once(about).chain(messages).collect()));
    }
}

impl Kept {
    /// Asks the other servers for the messages to a room that a client has not `seen`. Clients that come back at the same time share a
    /// question.
    pub(crate) fn ask(self: &Arc<Self>, room: RoomKey, seen: &Seen) -> watch::Receiver<QuestionState> {
        let mut questions = self.questions.lock();
        let is_asked = questions.contains_key(&room);
        let next = questions.entry(room).or_default().get_or_insert_with(|| Question {
            progress: watch::Sender::default(),
            seen: seen.iter().take(MOST_RUNS).map(|(run, last)| (*run, *last)).collect(),
        });
        next.seen.retain(|run, last| {
            seen.get(run).is_some_and(|seen| {
                *last = (*last).min(*seen);
                true
            })
        });
        let progress = next.progress.subscribe();
        if !is_asked {
            tasks::spawn(Arc::clone(self).ask_each(room));
        }
        progress
    }

    async fn ask_each(self: Arc<Self>, room: RoomKey) {
        loop {
            {
                let mut questions = self.questions.lock();
                let Some(question) = questions.get_mut(&room).and_then(Option::take) else {
                    questions.remove(&room);
                    return;
                };
                tasks::spawn(Arc::clone(&self).ask_all(room, question));
            }
            sleep(PAUSE).await;
        }
    }

    async fn ask_all(self: Arc<Self>, room: RoomKey, Question { progress, seen }: Question) {
        let engine = &self.engine;
        let (complete, oldest_us) = (self.complete.lock().get(&room).cloned(), self.oldest_us());
        let has = self.last_of_each(room, &seen, complete.as_ref());
        let Ok(payload) = encode_body(&(room.0, has)) else { return };
        let to = everyone(self.ns.path(), PayloadKind::Native);
        let ask =
            Ask { op: Op::ServerEvent, names: smallvec![QUESTION], to, targets: Targets::All, here: false };
        let dropped_us = self.lock().history.dropped_us;
        let mut whole =
            Whole { up_us: 0, kept_us: dropped_us.map_or(oldest_us, |dropped| oldest_us.max(dropped + 1)) };
        let asked = engine.ask(ask, Some(LONGEST), &payload);
        let peers = engine.router.peers();
        let Ok(mut asked) = asked else {
            // There are too many requests at the moment. Clients ask again.
            let silent = peers.iter().flat_map(runs_of).collect();
            progress.send_replace(QuestionState {
                stage: QuestionStage::Over,
                whole_since_us: whole.since_us(),
                silent,
            });
            return;
        };
        // Those that have left do not answer any more. Others may have their messages. One that counts as dead may only stand still.
        let may_wake = |id: &NodeId| peers.iter().any(|peer| peer.id == *id && peer.may_wake());
        let has_left = |missing: &&Missing| missing.reason == MissingReason::Left && !may_wake(&missing.node);
        let left = asked.missing.iter().filter(has_left);
        let left: Vec<NodeId> = left.map(|missing| missing.node.clone()).collect();
        let with_clients: Vec<NodeId> =
            asked.silent().filter(|peer| self.has_clients_on(peer)).map(|peer| peer.id.clone()).collect();
        let mut answered = HashSet::default();
        // A server with clients that ends without an answer keeps no messages. Whatever it emitted may be missing.
        let all_keep = |answered: &HashSet<NodeId>, asked: &OpenRequest| {
            with_clients.iter().all(|id| {
                answered.contains(id)
                    || asked.missing.iter().any(|missing| missing.node == *id)
                    || asked.silent().any(|silent| silent.id == *id)
            })
        };
        let mut are_clocks_known = true;
        let mut patience = pin!(sleep(LITTLE_PATIENCE));
        let (mut is_first, mut is_waiting) = (true, true);
        loop {
            tokio::select! {
                biased;
                answer = asked.next(|body| decode_body::<Vec<Part>>(body)) => {
                    let Some((server, parts)) = answer else { break };
                    match self.clock_of(&server, &peers).await {
                        Some(ahead_us) => self.take(parts, ahead_us, &mut whole),
                        None => are_clocks_known = false,
                    }
                    answered.insert(server);
                }
                () = &mut patience, if is_waiting => {
                    let silent: Arc<[RunId]> = asked.silent().flat_map(runs_of).collect();
                    let mut slow = engine.missed.slow.lock();
                    if std::mem::take(&mut is_first) && !silent.iter().all(|run| slow.contains(run)) {
                        patience.set(sleep(PATIENCE - LITTLE_PATIENCE));
                        continue;
                    }
                    slow.extend(silent.iter().copied());
                    is_waiting = false;
                    // A silent server may have run all the time.
                    let since_us = if silent.is_empty() { whole.since_us() } else { whole.kept_us };
                    let is_known = are_clocks_known && all_keep(&answered, &asked);
                    let whole_since_us = if is_known { since_us } else { i64::MAX };
                    progress.send_replace(QuestionState { stage: QuestionStage::Enough, whole_since_us, silent });
                }
            }
        }
        // All have answered, or have ended.
        peers.iter().flat_map(runs_of).for_each(|run| _ = engine.missed.slow.lock().remove(&run));
        let is_silent = |peer: &&Arc<Peer>| {
            !left.contains(&peer.id) && asked.missing.iter().any(|missing| missing.node == peer.id)
        };
        let silent: Arc<[RunId]> = peers.iter().filter(is_silent).flat_map(runs_of).collect();
        if are_clocks_known && let Some(complete) = complete {
            let has_answered =
                |run| peers.iter().any(|peer| answered.contains(&peer.id) && runs_of(peer).contains(&run));
            let is_complete = |run| silent.is_empty() || (has_answered(run) && !silent.contains(&run));
            self.completed(room, &seen, &complete, is_complete);
        }
        let is_known = are_clocks_known && all_keep(&answered, &asked);
        let whole_since_us = if is_known { whole.since_us() } else { i64::MAX };
        progress.send_replace(QuestionState { stage: QuestionStage::Over, whole_since_us, silent });
    }

    /// The last message of each run that other servers do not have to send: the one that the clients have seen, or the newest one here if
    /// this server has everything in between.
    fn last_of_each(&self, room: RoomKey, seen: &Seen, complete: Option<&Coverage>) -> Vec<(RunId, u64)> {
        let (mut last_of, oldest_us) = (seen.clone(), self.oldest_us());
        for (run, newest) in self.lock().history.newest(room) {
            let seen = seen.get(&run).copied().unwrap_or(0);
            let has_all = |complete: &Coverage| {
                complete.since_us <= oldest_us || complete.above.get(&run).is_some_and(|above| *above <= seen)
            };
            if complete.is_some_and(has_all) {
                last_of.insert(run, newest.max(seen));
            }
        }
        last_of.into_iter().collect()
    }

    /// Notes that this server has everything of some runs after what the clients have `seen`. Does nothing if the room was closed since
    /// `before`, or if messages were lost.
    fn completed(&self, room: RoomKey, seen: &Seen, before: &Coverage, is_complete: impl Fn(RunId) -> bool) {
        let newest = self.lock().history.newest(room);
        let mut all = self.complete.lock();
        let Some(now) = all.get_mut(&room).filter(|now| now.since_us == before.since_us) else { return };
        for run in newest.into_keys().filter(|run| is_complete(*run)) {
            let seen = seen.get(&run).copied().unwrap_or(0);
            now.above.entry(run).and_modify(|above| *above = seen.min(*above)).or_insert(seen);
        }
    }

    /// Whether a peer has reported clients in this namespace.
    fn has_clients_on(&self, peer: &Peer) -> bool {
        self.engine.router.rooms.routes.has_clients(peer.slot, self.ns.everyone())
    }

    /// How far the clock of a server is ahead. The first heartbeats measure it, and a new server may answer before them.
    async fn clock_of(&self, server: &NodeId, peers: &[Arc<Peer>]) -> Option<i64> {
        // The last run has answered.
        let peer = peers.iter().filter(|peer| peer.id == *server).max_by_key(|peer| peer.incarnation)?;
        let (run, until) = (RunId::new(&peer.id, peer.incarnation), Instant::now() + CLOCK_TIMEOUT);
        loop {
            let ahead_us = self.engine.ahead_us(run);
            if ahead_us.is_some() || Instant::now() >= until {
                return ahead_us;
            }
            sleep(CLOCK_PAUSE).await;
        }
    }

    /// Takes a part of an answer of a server whose clock is `ahead_us`.
    fn take(&self, parts: Vec<Part>, ahead_us: i64, whole: &mut Whole) {
        let mut messages = Vec::new();
        for part in parts {
            match part {
                Part::About { dropped_us, clocks } => {
                    // The clock of a server is 0 when it starts.
                    whole.up_us = whole.up_us.min(ahead_us.saturating_neg());
                    let dropped_us = dropped_us.map(|dropped_us| dropped_us.saturating_sub(ahead_us));
                    whole.kept_us =
                        whole.kept_us.max(dropped_us.map_or(i64::MIN, |dropped| dropped.saturating_add(1)));
                    self.engine.missed.clocks.learn(clocks, ahead_us, self.now_us());
                }
                Part::Message(message) => messages.push(message),
            }
        }
        // Every emit waits for this lock, so it is held for the messages only.
        let (mut log, now_us) = (self.lock(), self.now_us());
        for message in messages {
            // Messages are forgotten in the order in which they came, so none may be in the future.
            let at_us = message.at_us.saturating_sub(ahead_us).min(now_us);
            log.keep(Message { at_us, ..message });
        }
    }
}

/// The runs whose messages a server has emitted.
fn runs_of(peer: &Arc<Peer>) -> [RunId; 2] {
    let run = RunId::new(&peer.id, peer.incarnation);
    [run, run.of_events()]
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;
    use crate::engine::tests::server;
    use crate::ids::NamespaceId;

    /// Each server of a cluster answers with the clocks of all others, and every emit needs the log.
    #[test]
    fn the_clocks_in_an_answer_are_learned_without_the_log() {
        let engine = server("a", 1, 1);
        let kept = engine.keep(&NamespaceId::new("/").unwrap());
        let clock = Clock { ahead_us: 7, known_us: kept.now_us() };
        let clocks = (0..200).map(|number| (RunId([number; 6]), clock)).collect();
        let answer = vec![Part::About { dropped_us: None, clocks }];
        thread::scope(|scope| {
            let _emitting = kept.lock();
            scope.spawn(|| kept.take(answer, 0, &mut Whole { up_us: 0, kept_us: 0 }));
            let are_learned = (0..60_000).any(|_| {
                thread::park_timeout(Duration::from_millis(1));
                engine.missed.clocks.all().len() == 200
            });
            assert!(are_learned, "the answer waits for the log");
        });
    }
}
