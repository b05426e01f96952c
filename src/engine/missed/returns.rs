//! A return: a client gets what it missed and becomes a member of its rooms. The same for the clients of all adapters.

use std::collections::HashMap as StdMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::Deserialize;
use socketioxide_core::adapter::Room;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::questions::{QuestionStage, QuestionState};
use super::{Kept, LogGuard, client_hash};
use crate::engine::JOIN_GRACE_US;
use crate::hash::{HashMap, HashSet};
use crate::ids::{RoomKey, RunId};
use crate::rooms::history::{History, Message, Seen};
use crate::tasks;
use crate::wire::events::{SocketIoParser, encode_event};
use crate::wire::{PayloadKind, marks};

/// The event that gives a client its ticket for a room: the room, or `null` for the whole namespace, the ticket, and whether the client has
/// got everything that it missed there. A client that leaves a room gets `null` for the ticket.
pub(crate) const REJOINED: &str = "rejoined";
/// How many messages are sent to a client while the log is locked. If it has missed more, the first ones are sent before.
const LAST_MESSAGES: usize = 32;
/// How long a client may take until its buffer has room.
const FULL_TIMEOUT: Duration = Duration::from_secs(10);
const FULL_PAUSE: Duration = Duration::from_millis(5);
/// How long a client that has come back gets messages of servers that did not answer.
const LATE_TIMEOUT: Duration = Duration::from_secs(20);
/// The pause before such servers are asked again.
const LATE_PAUSE: Duration = Duration::from_millis(200);

/// What a page says when it connects, as `roomcast` in `auth`: see `keepUp` in `src/nodejs/lib/client.ts`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Said {
    /// The number of the last message that it has seen of each run of a server.
    seen: StdMap<String, u64>,
    /// How long it has been away, in milliseconds.
    away: u64,
    /// The ids that it had.
    was: Vec<String>,
    /// Its tickets for rooms, and for the whole namespace.
    tickets: Vec<(Option<String>, Option<String>)>,
}

/// A client that can come back, since it has connected.
pub(crate) struct Returning {
    kept: Arc<Kept>,
    seen: Seen,
    /// Since when it was away, on the clock of this server.
    since_us: i64,
    /// The hashes of the ids that it had.
    was: HashSet<u64>,
    /// The rooms that it says that it was in, and those with its ids. It does not get what was not for members of them.
    rooms: HashSet<u64>,
    /// Each is taken once.
    tickets: Mutex<HashMap<Option<String>, String>>,
    /// The rooms whose tickets were taken, until the client leaves them.
    back_in: Mutex<HashSet<RoomKey>>,
}

/// A room that a client comes back to.
#[derive(Clone)]
pub(crate) struct Place {
    /// `None` stands for the whole namespace.
    pub(crate) room: Option<Room>,
    pub(crate) key: RoomKey,
    /// Since when the client may read there, on the clock of this server.
    pub(crate) since_us: i64,
}

/// What an adapter does for its clients that come back.
///
/// Of each return, `open` is called first, then `enter`, then `entered`. If servers are silent, `answered` follows for each part of them, and
/// `is_over` for all.
pub(crate) trait ReturnHost: Send + Sync + 'static {
    /// The name of a return and of its client.
    type Client: Clone + Send + Sync;

    /// The format of events, which the parser gives.
    fn kind(&self) -> PayloadKind;

    fn is_here(&self, client: &Self::Client) -> bool;

    /// Makes a client join rooms in which it was not before.
    fn join(&self, client: &Self::Client, rooms: Vec<Room>);

    /// From now on this server gets the messages to these rooms, but the client does not.
    fn open(&self, client: &Self::Client, rooms: &[Option<Room>]);

    /// Sends an event to a client. Returns false if its buffer is full.
    fn send(&self, client: &Self::Client, kind: PayloadKind, attachments: &[u32], payload: &Bytes) -> bool;

    /// The client becomes a member. It does not get the messages of the runs in `silent` yet. Called while the log is locked.
    fn enter(&self, client: &Self::Client, places: &[Place], silent: &HashSet<RunId>, history: &History);

    /// The client is a member like any other now, or has gone.
    fn entered(&self, client: &Self::Client);

    /// From now on the client gets the messages of these runs.
    fn answered(&self, client: &Self::Client, places: &[Place], runs: &HashSet<RunId>);

    /// All servers have answered, or are not waited for any more.
    fn is_over(&self, client: &Self::Client);
}

/// A return to rooms that has begun. The cluster knows that the client is there, but it gets no messages yet.
pub(crate) struct Return<H: ReturnHost> {
    host: Arc<H>,
    client: H::Client,
    of: Arc<Returning>,
    /// The rooms that the client was in, with the run of a server and the time on its clock since when it was first there.
    known: Vec<(Option<Room>, (RunId, i64))>,
    /// The other rooms, and whether the client had an invalid ticket.
    new: Vec<(Option<Room>, bool)>,
    /// When the return began; later, when the client became a member.
    joined_us: i64,
    is_over: bool,
}

impl Returning {
    pub(crate) fn new(kept: &Arc<Kept>, said: Said) -> Self {
        let away_us = i64::try_from(said.away.saturating_mul(1000)).unwrap_or(i64::MAX);
        let tickets: HashMap<_, _> =
            said.tickets.into_iter().filter_map(|(room, ticket)| Some((room, ticket?))).collect();
        let rooms = tickets.keys().map(|room| kept.key(room.as_deref()).0);
        // In Node.js, the room with the id of its sender is excepted from a message.
        let own = said.was.iter().map(|id| kept.key(Some(id)).0);
        Self {
            kept: Arc::clone(kept),
            seen: said.seen.iter().filter_map(|(run, last)| Some((marks::parse_run(run)?, *last))).collect(),
            since_us: kept.now_us().saturating_sub(away_us),
            was: said.was.iter().map(|id| client_hash(id)).collect(),
            rooms: rooms.chain(own).collect(),
            tickets: Mutex::new(tickets),
            back_in: Mutex::default(),
        }
    }

    /// The client has left a room. It gets neither late messages nor a ticket there. The adapter has to stop holding messages back, because
    /// the client may join again.
    pub(crate) fn left(&self, room: &str) {
        self.back_in.lock().remove(&self.kept.key(Some(room)));
    }

    /// The places that the client has not left.
    fn still_in(&self, places: &[Place]) -> Vec<Place> {
        let back_in = self.back_in.lock();
        places.iter().filter(|place| back_in.contains(&place.key)).cloned().collect()
    }

    /// Whether a clock has jumped since the client went away.
    fn has_jumped(&self) -> bool {
        self.kept.engine.missed.jumped_us.lock().is_some_and(|jumped_us| jumped_us >= self.since_us)
    }

    /// What the client has missed in these rooms.
    pub(crate) fn missed(&self, history: &History, places: &[Place]) -> Vec<Arc<Message>> {
        let places = self.still_in(places);
        let rooms: Vec<_> = places.iter().map(|place| (place.key, place.since_us)).collect();
        let mut missed = history.missed(&rooms, &self.seen);
        let mut clocks = HashMap::default();
        missed.retain(|message| {
            !self.was.contains(&message.sender)
                && !message.except.iter().any(|room| self.rooms.contains(room))
                && self.may_read(message, &places, &mut clocks)
        });
        missed
    }

    /// Whether the client was in one of the rooms when the message was emitted. The history only knows when it arrived, which is much later
    /// if this server stood still.
    fn may_read(
        &self,
        message: &Message,
        places: &[Place],
        clocks: &mut HashMap<RunId, Option<i64>>,
    ) -> bool {
        let ahead_us = clocks.entry(message.run).or_insert_with(|| self.kept.ahead_us(message.run));
        let Some(ahead_us) = ahead_us else { return true };
        let emitted_us = message.number.cast_signed().saturating_sub(*ahead_us);
        let latest_us = emitted_us.saturating_add(JOIN_GRACE_US.cast_signed());
        places.iter().any(|place| place.since_us <= latest_us && message.rooms.contains(&place.key.0))
    }
}

impl<H: ReturnHost> Return<H> {
    /// Begins the return of a client to rooms; `None` stands for the whole namespace. The client joins rooms at once in which it was not
    /// before.
    pub(crate) fn new(
        host: &Arc<H>,
        client: H::Client,
        of: &Arc<Returning>,
        rooms: Vec<Option<Room>>,
    ) -> Self {
        let (mut known, mut new, joined_us) = (Vec::new(), Vec::new(), of.kept.now_us());
        for room in rooms {
            let ticket = of.tickets.lock().remove(&room.as_deref().map(str::to_owned));
            match ticket.as_ref().and_then(|ticket| of.kept.check(room.as_deref(), ticket)) {
                Some(first) => known.push((room, first)),
                None => new.push((room, ticket.is_some())),
            }
        }
        of.back_in.lock().extend(known.iter().map(|(room, _)| of.kept.key(room.as_deref())));
        let joined: Vec<Room> = new.iter().filter_map(|(room, _)| room.clone()).collect();
        if !joined.is_empty() {
            host.join(&client, joined);
        }
        host.open(&client, &known.iter().map(|(room, _)| room.clone()).collect::<Vec<_>>());
        Self { host: Arc::clone(host), client, of: Arc::clone(of), known, new, joined_us, is_over: false }
    }

    /// The rooms that the client was in.
    pub(crate) fn known(&self) -> impl Iterator<Item = Option<&str>> {
        self.known.iter().map(|(room, _)| room.as_deref())
    }

    /// Delivers what the client missed, and makes it join. The client must be connected. Returns whether nothing is missing.
    pub(crate) async fn finish(mut self) -> bool {
        let (kept, mut is_whole) = (Arc::clone(&self.of.kept), true);
        for (room, had_ticket) in std::mem::take(&mut self.new) {
            is_whole &= !had_ticket;
            self.tell(room.as_deref(), self.joined_us, !had_ticket).await;
        }
        if self.known.is_empty() {
            return is_whole;
        }
        let mut questions: Vec<_> =
            self.known.iter().map(|(room, _)| kept.ask(kept.key(room.as_deref()), &self.of.seen)).collect();
        let mut silent = HashSet::default();
        for question in &mut questions {
            let progress = question.wait_for(|progress| progress.stage > QuestionStage::Asked).await;
            let progress = progress.map_or_else(|_| QuestionState::default(), |progress| progress.clone());
            silent.extend(progress.silent.iter().copied());
            is_whole &= self.of.since_us >= progress.whole_since_us;
        }
        is_whole &= !self.of.has_jumped();
        // The answers also had clocks of other servers.
        let mut places = Vec::new();
        for (room, first) in std::mem::take(&mut self.known) {
            let since_us = kept.to_own_clock(first);
            is_whole &= since_us.is_some();
            let key = kept.key(room.as_deref());
            places.push(Place { room, key, since_us: since_us.unwrap_or(self.joined_us) });
        }
        let mut got = HashSet::default();
        is_whole &= self.deliver(&places, &silent, &mut got).await;
        let is_told = silent.iter().all(|run| kept.is_dead(*run));
        if is_told {
            self.tell_all(&places, is_whole).await;
        }
        if !silent.is_empty() {
            tasks::spawn(self.late(places, questions, silent, got, (is_whole, is_told)));
        }
        is_whole
    }

    /// Sends the client what it missed, and makes it a member. Returns false if its buffer stays full.
    async fn deliver(
        &mut self,
        places: &[Place],
        silent: &HashSet<RunId>,
        got: &mut HashSet<(RunId, u64)>,
    ) -> bool {
        // A silent server may still send older messages. From a dead one, nothing more is expected.
        let awaited: HashSet<RunId> =
            silent.iter().copied().filter(|run| !self.of.kept.is_dead(*run)).collect();
        let is_next = |message: &Message| !awaited.contains(&message.run);
        let (is_whole, log) = self.catch_up(places, got, is_next).await;
        self.host.enter(&self.client, &self.of.still_in(places), silent, &log.history);
        let joined_us = self.of.kept.now_us();
        drop(log);
        self.joined_us = joined_us;
        self.end();
        is_whole
    }

    /// Sends the client those messages of the history that are next and that it has not `got`. Returns the locked log, and false if the buffer
    /// of the client stays full.
    async fn catch_up(
        &self,
        places: &[Place],
        got: &mut HashSet<(RunId, u64)>,
        is_next: impl Fn(&Message) -> bool,
    ) -> (bool, LogGuard<'_>) {
        let until = Instant::now() + FULL_TIMEOUT;
        loop {
            let missed = {
                let log = self.of.kept.lock();
                let mut missed = self.of.missed(&log.history, places);
                missed.retain(|message| !got.contains(&(message.run, message.number)) && is_next(message));
                let is_late = Instant::now() >= until;
                if (missed.len() <= LAST_MESSAGES && self.send(&missed, got)) || is_late {
                    return (!is_late, log);
                }
                missed
            };
            for message in missed {
                while !self.send(std::slice::from_ref(&message), got) && Instant::now() < until {
                    sleep(FULL_PAUSE).await;
                }
            }
        }
    }

    /// Delivers the messages of silent servers, when they answer or when others have them. A dead server may only stand still, and still have
    /// messages when it wakes up.
    async fn late(
        self,
        places: Vec<Place>,
        mut questions: Vec<watch::Receiver<QuestionState>>,
        mut silent: HashSet<RunId>,
        mut got: HashSet<(RunId, u64)>,
        (mut is_whole, is_told): (bool, bool),
    ) {
        let (kept, until) = (&self.of.kept, Instant::now() + LATE_TIMEOUT);
        let are_dead = |runs: &HashSet<RunId>| runs.iter().all(|run| kept.is_dead(*run));
        // Whether the page was told that it has everything. It is told again if a late answer shows a loss.
        let told = is_told.then_some(is_whole);
        while !silent.is_empty() {
            let (mut still, mut are_whole) = (HashSet::default(), true);
            for question in &mut questions {
                let is_over = |progress: &QuestionState| progress.stage == QuestionStage::Over;
                if let Ok(Ok(progress)) = timeout(until - Instant::now(), question.wait_for(is_over)).await {
                    are_whole &= self.of.since_us >= progress.whole_since_us;
                    still.extend(progress.silent.iter().copied());
                }
            }
            let is_last = Instant::now() >= until || !self.host.is_here(&self.client);
            is_whole &= !is_last || are_dead(&silent);
            let answered: HashSet<RunId> = silent.extract_if(|run| is_last || !still.contains(run)).collect();
            // Messages of dead servers wait while a live one is silent, because it may have older messages of theirs.
            let awaits_none = are_dead(&silent);
            let is_next = |Message { run, at_us, .. }: &Message| {
                // Servers that were killed since may have sent their last messages only to those that have answered now.
                if silent.contains(run) {
                    awaits_none
                } else {
                    answered.contains(run) || *at_us < self.joined_us
                }
            };
            let (is_all, log) = self.catch_up(&places, &mut got, is_next).await;
            self.host.answered(&self.client, &places, &answered);
            drop(log);
            is_whole &= is_all && !self.of.has_jumped();
            let has_all = is_whole && are_whole;
            // The page is told last. Until then one room may be ahead of another, so a client that is cut off has to begin again.
            if silent.is_empty() && told.is_none_or(|had_all| had_all && !has_all) {
                self.tell_all(&places, has_all).await;
            }
            if !silent.is_empty() {
                sleep(LATE_PAUSE).await;
                while awaits_none
                    && silent.iter().any(|run| kept.may_wake(*run))
                    && are_dead(&silent)
                    && Instant::now() < until
                {
                    sleep(LATE_PAUSE).await;
                }
                questions.clear();
                if Instant::now() < until {
                    questions.extend(places.iter().map(|place| kept.ask(place.key, &self.of.seen)));
                }
            }
        }
        self.host.is_over(&self.client);
    }

    /// Sends messages to the client. Returns false if its buffer is full.
    fn send(&self, messages: &[Arc<Message>], got: &mut HashSet<(RunId, u64)>) -> bool {
        for message in messages {
            if !self.host.send(&self.client, message.kind, &message.attachments, &message.payload) {
                return false;
            }
            got.insert((message.run, message.number));
        }
        true
    }

    async fn tell_all(&self, places: &[Place], is_whole: bool) {
        for place in self.of.still_in(places) {
            self.tell(place.room.as_deref(), place.since_us, is_whole).await;
        }
    }

    async fn tell(&self, room: Option<&str>, since_us: i64, is_whole: bool) {
        let ticket = self.of.kept.ticket(room, since_us);
        let parser = match self.host.kind() {
            PayloadKind::SocketIoBytes => SocketIoParser::MsgPack,
            _ => SocketIoParser::Common,
        };
        if let Ok((kind, (payload, _))) = encode_event(parser, REJOINED, &(room, ticket, is_whole)) {
            let until = Instant::now() + FULL_TIMEOUT;
            while !self.host.send(&self.client, kind, &[], &payload) && Instant::now() < until {
                sleep(FULL_PAUSE).await;
            }
        }
    }

    fn end(&mut self) {
        if !std::mem::replace(&mut self.is_over, true) {
            self.host.entered(&self.client);
        }
    }
}

impl<H: ReturnHost> Drop for Return<H> {
    fn drop(&mut self) {
        self.end();
    }
}
