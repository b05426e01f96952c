//! One session against a log, without a server: [`session`](super), [`delivery`](super::delivery) and [`catch_up`](super::catch_up).

mod rights;
mod since;

use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use ring::hmac;
use serde_json::{Value as Json, json};
use socketioxide_core::Value;

use super::catch_up::Next;
use super::needs::Progress;
use super::ticket::{Body, MARKED, Past, Standing, Ticket};
use super::*;
use crate::engine::replay::ledger::Ledger;
use crate::engine::replay::log::Message;
use crate::engine::replay::log::emitters::Emitters;
use crate::engine::replay::log::tests::message;
use crate::engine::replay::offset::origin_name;
use crate::engine::replay::removals::Removals;
use crate::engine::replay::{Admission, clock, log, offset};
use crate::engine::stats::counters::REPLAY_VERDICTS;
use crate::quic::wire::PayloadKind;

const OWN: InstanceId = InstanceId([1; 6]);
const OTHER: InstanceId = InstanceId([2; 6]);
const EMITTER: InstanceId = InstanceId([3; 6]);
/// When the client joined. Its position is a second later.
const JOINED: Stamp = Stamp(clock::FIRST_STAMP);
const SECOND: u64 = 1_000_000;

/// The events that a client was sent, and how many more its buffer takes.
#[derive(Default)]
struct Buffer {
    events: Vec<Json>,
    free: usize,
}

impl ReplayTarget for Arc<Mutex<Buffer>> {
    fn kind(&self) -> PayloadKind {
        PayloadKind::SocketIoText
    }

    fn send(&self, event: Value, _: bool) -> bool {
        let mut buffer = self.lock();
        let Some(free) = buffer.free.checked_sub(1) else { return false };
        buffer.free = free;
        buffer.events.push(serde_json::from_str(event.as_str().unwrap()).unwrap());
        true
    }

    fn send_anyway(&self, _: Option<&Arc<Entry>>, event: Value) -> bool {
        self.lock().events.push(serde_json::from_str(event.as_str().unwrap()).unwrap());
        true
    }
}

struct Server {
    own: InstanceId,
    ns: NamespaceId,
    log: ReplayLog,
    ledger: Ledger,
    emitters: Emitters,
    removals: Removals,
    /// In seconds after the join.
    second: u64,
    keys: [hmac::Key; 1],
    mark_keys: Vec<hmac::Key>,
    verdicts: [AtomicU64; REPLAY_VERDICTS.len()],
    budget: budget::Budget,
    buffer: Arc<Mutex<Buffer>>,
}

impl Server {
    fn new() -> Self {
        Self::of_cluster(OWN, "main")
    }

    fn of_cluster(own: InstanceId, cluster: &str) -> Self {
        let keys = [hmac::Key::new(hmac::HMAC_SHA256, b"key")];
        Self {
            own,
            ns: NamespaceId::new("/").unwrap(),
            log: ReplayLog::new(usize::MAX),
            ledger: Ledger::default(),
            emitters: Emitters::default(),
            removals: Removals::new(usize::MAX),
            second: 10,
            mark_keys: ticket::mark_keys(&keys, cluster),
            keys,
            verdicts: Default::default(),
            budget: budget::Budget::default(),
            buffer: Arc::new(Mutex::new(Buffer { free: usize::MAX, ..Buffer::default() })),
        }
    }

    fn cx(&self) -> Context<'_> {
        let now = JOINED.plus_us(self.second * SECOND);
        let Self { log, ledger, keys, verdicts, .. } = self;
        Context {
            own: self.own,
            now,
            now_ms: (self.second - 10) * 1000,
            epoch: JOINED,
            log,
            ledger,
            position: now,
            covered: Some(now),
            emitters: &self.emitters,
            removals: &self.removals,
            keys,
            mark_keys: &self.mark_keys,
            verdicts,
            budget: &self.budget,
        }
    }

    /// The room `None` is the whole namespace.
    fn message(&self, origin: InstanceId, number: u64, rooms: &[Option<&str>]) -> Message {
        let rooms = Vec::from_iter(rooms.iter().map(|room| RoomId::of(&self.ns, *room)));
        let mut message = message(origin, number, &Vec::from_iter(rooms.iter().map(|room| room.key.0)));
        message.digests.rooms.extend(rooms.iter().map(|room| room.digest));
        message.sorted()
    }

    /// Logs a broadcast to the namespace. The event is its time, in seconds after the join.
    fn emit(&mut self, origin: InstanceId, second: u64) -> Message {
        let stamp = JOINED.plus_us(second * SECOND);
        let number = if origin == EMITTER { second } else { stamp.0 };
        let payload = format!("[{second}]").into();
        let message = Message { stamp, arrival: stamp, payload, ..self.message(origin, number, &[None]) };
        self.log.add(message.clone(), second.cast_signed());
        message
    }

    /// A client reconnects with a ticket for the namespace and a forged one for a room.
    fn reconnect(&self, seen: Json) -> SessionState {
        let ticket = ticket(OWN, JOINED, Some(Past::default())).sign(&self.keys, Digest::of(&self.ns, None));
        let group = json!({ "rooms": 2, "position": format!("{}.{}", origin_name(OWN), JOINED.0 + SECOND), "seen": seen });
        let request = ResumeRequest::read(
            &json!({ "v": 2, "tickets": [[null, ticket], ["forged", ticket]], "groups": [group] }),
        )
        .unwrap();
        let mut session =
            SessionState::new(&self.ns, "id", request, Box::new(Arc::clone(&self.buffer)), &self.cx());
        assert!(session.enter_namespace(&self.cx()));
        session.admit_to_namespace(&self.cx());
        session.connect(&self.cx());
        session
    }

    /// Steps a session whose round waits for these origins.
    fn step(&self, session: &mut SessionState, waiting: &[InstanceId]) -> Next {
        let progress = Progress {
            waiting: Arc::new(waiting.iter().copied().collect()),
            is_complete: waiting.is_empty(),
            ..Progress::default()
        };
        session.rooms.get_mut(&RoomId::of(&self.ns, None)).unwrap().proof.progress = Some(Arc::new(progress));
        session.step(&self.cx())
    }

    /// Takes the messages and verdicts that the client was sent.
    fn sent(&self) -> Json {
        let shown = |event: Json| match event[1]["rejoined"].get(0) {
            Some(verdict) => Some(json!(verdict[1].as_str().unwrap_or("complete"))),
            None => event.get(2).cloned(),
        };
        self.buffer.lock().events.drain(..).filter_map(shown).collect()
    }
}

#[test]
fn a_fetched_message_is_repeated_only_for_a_join_command_that_it_has_overtaken() {
    let server = Server::new();
    let mut session = server.reconnect(json!({}));
    session.join(&Some("commanded".into()), JOINED.plus_us(5 * SECOND), &server.cx());
    session.join(&Some("plain".into()), server.cx().now, &server.cx());
    let is_repeated = |room: &str, second: u64| {
        session.needs_repeat(&server.message(OTHER, JOINED.0 + second * SECOND, &[Some(room)]))
    };
    assert_eq!([4, 6, 11].map(|second| is_repeated("commanded", second)), [false, true, false]);
    assert!(!is_repeated("plain", 10));
}

#[test]
fn a_room_that_waits_for_rejoin_in_vain_gets_a_step() {
    let (server, mut sessions) = (Server::new(), super::table::Sessions::default());
    let (cx, id) = (server.cx(), sessions.insert(server.reconnect(json!({}))));
    sessions.update(id, cx.now_ms, |session| session.join(&Some("forged".into()), cx.now, &cx));
    sessions.take_ready(cx.now_ms + REDEEM_MS - 1);
    sessions.stepped(id, Next::Idle, true, cx.now_ms);
    assert_eq!(sessions.take_ready(cx.now_ms + REDEEM_MS), [id].into());
}

#[test]
fn a_replay_skips_what_the_position_or_the_cursor_covers() {
    let mut server = Server::new();
    let [_, seen, _, missed] =
        [(OWN, 1), (OTHER, 2), (OTHER, 3), (OWN, 4)].map(|(origin, at)| server.emit(origin, at));
    let mut session = server.reconnect(json!({ origin_name(OTHER): seen.offset.number }));
    assert_eq!(session.admit(&missed, false), Admission::Held);
    assert_eq!(server.step(&mut session, &[]), Next::Idle);
    assert_eq!(server.sent(), json!([3, 4, "complete"]));
    assert_eq!(session.admit(&server.emit(OWN, 11), false), Admission::Always);
}

#[test]
fn a_server_that_has_not_responded_holds_back_its_messages_and_the_verdict() {
    let mut server = Server::new();
    let messages = [server.emit(OTHER, 2), server.emit(OWN, 3)];
    let mut session = server.reconnect(json!({}));
    server.step(&mut session, &[OTHER]);
    assert_eq!(server.sent(), json!([3]));
    assert_eq!(messages.map(|it| session.admit(&it, false)), [Admission::Held, Admission::Always]);
    server.step(&mut session, &[]);
    assert_eq!(server.sent(), json!([2, "complete"]));
}

#[test]
fn a_loss_is_reported_before_a_later_message_moves_the_cursor_past_it() {
    let mut server = Server::new();
    server.emit(OWN, 2);
    server.emit(OWN, 3);
    server.log.expire(3);
    let mut session = server.reconnect(json!({}));
    assert!(session.resume_namespace(HashSet::default(), &server.cx()).is_none());
    server.step(&mut session, &[]);
    assert_eq!(server.sent(), json!(["expired", 3]));
}

#[test]
fn a_cursor_covers_a_message_whose_list_is_gone() {
    let mut server = Server::new();
    let seen = server.emit(OWN, 2);
    server.log.expire(i64::MAX);
    server.step(&mut server.reconnect(json!({ origin_name(OWN): seen.offset.number })), &[]);
    server.step(&mut server.reconnect(json!({})), &[]);
    assert_eq!(server.sent(), json!(["complete", "expired"]));
}

#[test]
fn a_client_with_a_full_buffer_catches_up_from_the_log() {
    let mut server = Server::new();
    let mut session = server.reconnect(json!({}));
    server.step(&mut session, &[]);
    server.buffer.lock().free = 0;
    let refused = server.emit(OWN, 11);
    session.hold(refused.offset, &server.cx());
    assert_eq!(session.admit(&server.emit(OTHER, 12), false), Admission::Held);
    assert_eq!(server.step(&mut session, &[]), Next::Retry);
    server.buffer.lock().free = usize::MAX;
    session.step(&server.cx());
    assert_eq!(server.sent(), json!(["complete", 11, 12]));
}

#[test]
fn a_hole_holds_only_its_emitter_until_the_earlier_messages_are_there() {
    let mut server = Server::new();
    let mut session = server.reconnect(json!({}));
    server.step(&mut session, &[]);
    session.hold_origins(&Arc::new(HashSet::from_iter([EMITTER])), &server.cx());
    let messages = [server.emit(EMITTER, 12), server.emit(OWN, 13), server.emit(EMITTER, 11)];
    assert_eq!(
        messages.map(|it| session.admit(&it, false)),
        [Admission::Held, Admission::Always, Admission::Held]
    );
    server.step(&mut session, &[]);
    assert_eq!(server.sent(), json!(["complete", 11, 12]));
}

#[test]
fn only_the_entry_for_all_emitters_covers_their_messages() {
    let mut server = Server::new();
    let [covered, _] = [1, 2].map(|second| server.emit(EMITTER, second));
    let mut session = server.reconnect(json!({ "________": covered.arrival }));
    server.step(&mut session, &[]);
    assert!(!session.lacks(&covered));
    server.step(&mut server.reconnect(json!({})), &[]);
    assert_eq!(server.sent(), json!([2, "complete", 1, 2, "complete"]));
}

#[test]
fn a_covered_message_that_a_stalled_server_got_late_is_no_loss() {
    let mut server = Server::new();
    let late = server.emit(EMITTER, 5);
    server.emitters.accept(late.offset, 0, late.arrival);
    server.log.expire(6);
    let cursor = json!({ "________": JOINED.plus_us(SECOND) });
    server.step(&mut server.reconnect(cursor.clone()), &[]);
    let summary = log::emitters::Summary { newest: late.offset, first_arrival: JOINED, last_arrival: JOINED };
    server.emitters.learn(&summary);
    server.step(&mut server.reconnect(cursor), &[]);
    assert_eq!(server.sent(), json!(["expired", "complete"]));
}

#[test]
fn the_namespace_is_replayed_at_the_connect_and_not_again() {
    let mut server = Server::new();
    server.emit(OTHER, 2);
    server.emit(OWN, 3);
    let mut session = server.reconnect(json!({}));
    session.resume_namespace(HashSet::from_iter([OTHER]), &server.cx()).unwrap();
    assert_eq!(server.sent(), json!([3]));
    assert_eq!(session.admit(&server.emit(OWN, 11), false), Admission::Always);
    server.step(&mut session, &[]);
    assert_eq!(server.sent(), json!([2, "complete"]));
}

/// The ticket of a client's first connection.
fn ticket(issuer: InstanceId, since: Stamp, past: Option<Past>) -> Body {
    Body::new(issuer, since, Standing { client: [1; 6], generation: 1, issued: since }, past)
}

#[test]
fn a_ticket_of_an_earlier_cluster_is_lost_and_gives_no_replay() {
    let server = Server::new();
    let ticket = ticket(InstanceId([9; 6]), JOINED, None);
    let old_key = hmac::Key::new(hmac::HMAC_SHA256, b"the secret before the restart");
    let tickets =
        json!([["old", ticket.sign(&[old_key], Digest::of(&server.ns, Some("old")))], ["malformed", "text"]]);
    let request =
        ResumeRequest::read(&json!({ "v": 2, "tickets": tickets, "groups": [{ "rooms": 2, "seen": {} }] }))
            .unwrap();
    let target = Box::new(Arc::clone(&server.buffer));
    let mut session = SessionState::new(&server.ns, "id", request, target, &server.cx());
    assert!(session.claims.is_empty());
    let verdicts =
        ["old", "malformed"].map(|room| session.rejoin(&Some(room.into()), Stamp::ZERO, false, &server.cx()));
    assert_eq!(verdicts, [Err(Incomplete::Lost), Err(Incomplete::Invalid)]);
}

#[test]
fn a_ticket_for_another_room_is_invalid_and_a_first_join_is_complete() {
    let server = Server::new();
    let mut session = server.reconnect(json!({}));
    let verdicts =
        ["forged", "new"].map(|room| session.rejoin(&Some(room.into()), Stamp::ZERO, false, &server.cx()));
    assert_eq!(verdicts, [Err(Incomplete::Invalid), Ok(false)]);
    assert_eq!([(); 2].map(|()| session.leave(&Some("new".into()), &server.cx())), [true, false]);
}

#[test]
fn a_join_in_the_instant_after_a_message_does_not_hide_it_from_the_replay_of_its_other_room() {
    let mut server = Server::new();
    let mut session = server.reconnect(json!({}));
    let stamp = server.cx().now;
    let to_both = server.message(OWN, stamp.0, &[None, Some("new")]);
    server.log.add(Message { stamp, arrival: stamp, payload: "[10]".into(), ..to_both }, 10);
    session.join(&Some("new".into()), stamp, &server.cx());
    server.step(&mut session, &[]);
    assert_eq!(server.sent(), json!([10, "complete"]));
}

#[test]
fn each_incomplete_verdict_is_counted_once() {
    let server = Server::new();
    let mut session = server.reconnect(json!({}));
    session.report_gap(Incomplete::Lost, &server.cx());
    server.step(&mut session, &[]);
    server.buffer.lock().free = 0;
    (0..2).for_each(|_| session.report_gap(Incomplete::Lost, &server.cx()));
    server.buffer.lock().free = usize::MAX;
    session.step(&server.cx());
    assert_eq!(server.sent(), json!(["lost", "lost"]));
    let counts = server.verdicts.map(AtomicU64::into_inner);
    assert_eq!([counts[Incomplete::Lost as usize + 1], counts.iter().sum()], [2, 2]);
}

#[test]
fn a_replay_of_few_large_messages_reports_its_progress() {
    let mut server = Server::new();
    let first = server.emit(OWN, 2);
    for number in (1..10).map(|step| first.offset.number + step) {
        let payload = json!(["x".repeat(100_000)]).to_string().into();
        server
            .log
            .add(Message { offset: offset::Offset { number, ..first.offset }, payload, ..first.clone() }, 2);
    }
    let mut session = server.reconnect(json!({}));
    for free in [5, 1] {
        server.buffer.lock().free = free;
        assert_eq!(server.step(&mut session, &[]), Next::Retry);
    }
    assert!(server.buffer.lock().events.last().unwrap()[1].get("progress").is_some());
}

/// The messages that a client gets ahead of its disconnect, and whether its next replay can be complete.
fn disconnect(server: &Server, session: &mut SessionState) -> (Json, bool) {
    server.buffer.lock().events.clear();
    if session.before_disconnect(&server.cx()).is_none() {
        return (server.sent(), true);
    }
    let control = server.buffer.lock().events[0][1].clone();
    assert_eq!(control["progress"][0]["rooms"], json!([null]), "the rooms are frozen first");
    let issuer = control["renewed"][0][1].as_str().and_then(Ticket::claimed_issuer);
    (server.sent(), issuer != Some(MARKED))
}

/// A session that began five seconds after the join.
fn gated(server: &Server) -> SessionState {
    SessionState { began_ms: 5, ..server.reconnect(json!({})) }
}

#[test]
fn a_disconnect_sends_nothing_of_a_replay_without_a_live_message() {
    let mut server = Server::new();
    server.emit(OWN, 2);
    assert_eq!(disconnect(&server, &mut gated(&server)), (json!([]), true));
}

#[test]
fn a_disconnect_follows_a_live_message_and_the_missed_ones_of_its_origin_once() {
    let mut server = Server::new();
    for (origin, second) in [(OWN, 2), (OTHER, 3), (OWN, 6)] {
        server.emit(origin, second);
    }
    let mut session = gated(&server);
    server.buffer.lock().free = 0;
    assert_eq!(disconnect(&server, &mut session), (json!([2, 6]), true));
    assert_eq!(disconnect(&server, &mut session), (json!([]), true));
}

#[test]
fn a_message_that_may_overtake_a_missed_one_marks_the_ticket() {
    let mut server = Server::new();
    server.emit(OTHER, 6);
    assert_eq!(disconnect(&server, &mut gated(&server)), (json!([6]), false));

    let mut session = gated(&server);
    server.buffer.lock().free = 0;
    assert_eq!(server.step(&mut session, &[]), Next::Retry);
    assert_eq!(disconnect(&server, &mut session), (json!([6]), true));
}

#[test]
fn a_leave_freezes_the_other_rooms_and_leaves_them_their_messages() {
    let mut server = Server::new();
    let mut session = gated(&server);
    let left = Some("left".into());
    assert_eq!(session.rejoin(&left, Stamp::ZERO, true, &server.cx()), Ok(true));
    for (second, rooms) in [(11, &[Some("left")][..]), (12, &[Some("left"), None])] {
        let (stamp, payload) = (JOINED.plus_us(second * SECOND), format!("[{second}]").into());
        server.log.add(Message { stamp, payload, ..server.message(OTHER, stamp.0, rooms) }, 6);
    }
    assert!(session.before_leave(&[left], &server.cx()));
    assert_eq!(server.buffer.lock().events[0][1]["progress"][0]["rooms"], json!([null, "left"]));
    assert_eq!(server.sent(), json!([11]));
}

#[test]
fn a_client_in_a_middleware_gets_nothing_ahead_of_a_command() {
    let mut server = Server::new();
    server.emit(OWN, 6);
    let mut session = SessionState { connected_ms: None, ..gated(&server) };
    assert_eq!(disconnect(&server, &mut session), (json!([]), true));
}

#[test]
fn above_the_limit_a_client_is_told_and_gets_the_newest_messages() {
    let mut server = Server::new();
    for second in 6..10_000 {
        server.emit(OWN, second);
    }
    // The fifth client finds the budget used up.
    for count in [8192, 8192, 8192, 8192, 32] {
        let expected = [json!("evicted")].into_iter().chain((10_000 - count..10_000).map(Json::from));
        assert_eq!(disconnect(&server, &mut gated(&server)), (expected.collect(), false));
    }
    let next_second = Context { now_ms: 1000, ..server.cx() };
    gated(&server).before_disconnect(&next_second);
    assert_eq!(server.sent().as_array().unwrap().len(), 1 + 8192);
}
