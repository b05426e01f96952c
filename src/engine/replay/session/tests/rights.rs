//! What a client may read, over several connections, also if it has changed its handshake.

use super::*;
use crate::engine::replay::ledger::Record;
use crate::engine::replay::publish;
use crate::engine::replay::room_id::tests::LIKE_STAFF;
use crate::quic::wire::BroadcastHeader;
use crate::quic::wire::flags::BROADCAST;

/// A client that keeps every ticket, and has neither a cursor nor a position, so it asks for everything.
#[derive(Default, Clone)]
struct Client {
    tickets: std::collections::BTreeMap<Option<String>, String>,
}

impl Server {
    /// Logs a broadcast a moment before the next second. Its event is `text`.
    fn say(&mut self, text: &str, rooms: &[&str], except: &[&str], sender: Option<&str>) {
        self.second += 1;
        self.say_at(OWN, self.cx().now.minus_us(1), text, (rooms, except, sender));
    }

    fn say_at(&mut self, origin: InstanceId, stamp: Stamp, text: &str, to: (&[&str], &[&str], Option<&str>)) {
        let header = BroadcastHeader {
            kind: PayloadKind::SocketIoText,
            flags: BROADCAST,
            rooms: to.0.into(),
            except: to.1.into(),
            socket: to.2,
            ..BroadcastHeader::default()
        };
        let (offset, payload) = (Offset { origin, number: stamp.0 }, json!([text]).to_string().into());
        self.log.add(publish::message(&self.ns, offset, stamp, &header, payload), self.cx().now_ms as i64);
    }

    /// The client connects, and its connection handler is running.
    fn connect(&mut self, client: &Client, id: &str) -> SessionState {
        self.second += 1;
        let tickets = Vec::from_iter(&client.tickets);
        let field = json!({ "v": 2, "tickets": tickets, "groups": [{ "rooms": tickets.len() }] });
        let target = Box::new(Arc::clone(&self.buffer));
        let mut session =
            SessionState::new(&self.ns, id, ResumeRequest::read(&field).unwrap(), target, &self.cx());
        session.enter_namespace(&self.cx());
        session.connect(&self.cx());
        session
    }

    fn rejoin(&self, session: &mut SessionState, rooms: &[&str], since: Stamp) {
        for room in rooms.iter().map(|room| Some(Arc::from(*room))) {
            let _ = session.rejoin(&room, since, false, &self.cx());
            session.joined(&room);
        }
    }

    /// Completes the backfill of all rooms. Returns the messages and the incomplete verdicts that the client gets.
    fn settle(&mut self, session: &mut SessionState, client: &mut Client) -> Json {
        let progress = Arc::new(Progress { is_complete: true, ..Progress::default() });
        for room in session.rooms.values_mut().filter(|room| room.stage == Stage::Due) {
            room.proof.progress = Some(Arc::clone(&progress));
        }
        session.step(&self.cx());
        session.flush();
        session.removals.drain(..).for_each(|removal| self.removals.add(removal));
        let mut seen = Vec::new();
        for event in self.buffer.lock().events.drain(..) {
            let pairs = |field: &str| event[1][field].as_array().into_iter().flatten();
            for pair in pairs("tickets").chain(pairs("renewed")) {
                let room = pair[0].as_str().map(String::from);
                client.tickets.extend(pair[1].as_str().map(|ticket| (room, ticket.to_owned())));
            }
            let verdict = |pair: &Json| {
                Some(json!(format!("{} {}", pair[0].as_str().unwrap_or("/"), pair[1].as_str()?)))
            };
            seen.extend(pairs("rejoined").filter_map(verdict).chain(event.get(2).cloned()));
        }
        seen.into()
    }

    /// A connection whose handler rejoins these rooms, and ends.
    fn visit(&mut self, client: &mut Client, id: &str, rooms: &[&str]) -> (SessionState, Json) {
        let mut session = self.connect(client, id);
        self.rejoin(&mut session, rooms, Stamp::ZERO);
        session.admit_to_namespace(&self.cx());
        let seen = self.settle(&mut session, client);
        (session, seen)
    }

    fn command(&mut self, selected: &[&str], except: &[&str], left: &[&str]) {
        self.second += 1;
        let digests = |rooms: &[&str]| Vec::from_iter(rooms.iter().map(|it| Digest::of(&self.ns, Some(it))));
        let (everyone, now) = (Digest::of(&self.ns, None), self.cx().now);
        for removal in
            Removal::of_command(everyone, &digests(selected), &digests(except), &digests(left), now)
        {
            self.removals.add(removal);
        }
    }
}

/// A client that has had the connection `id1`, in these rooms.
fn member(rooms: &[&str]) -> (Server, Client, SessionState) {
    let (mut server, mut client) = (Server::new(), Client::default());
    let (session, seen) = server.visit(&mut client, "id1", rooms);
    assert_eq!(seen, json!([]));
    (server, client, session)
}

#[test]
fn rooms_with_one_key_stay_apart() {
    for (rooms, expected) in [
        (&[LIKE_STAFF][..], json!(["public"])),
        (&["staff"], json!(["staff", "not for the public"])),
        (&["staff", LIKE_STAFF], json!(["staff", "public"])),
    ] {
        let (mut server, mut client, _) = member(rooms);
        server.say("staff", &["staff"], &[], None);
        server.say("public", &[LIKE_STAFF], &[], None);
        server.say("not for the public", &["staff"], &[LIKE_STAFF], None);
        assert_eq!(server.visit(&mut client, "id2", rooms).1, expected);
    }
    let (mut server, mut client, _) = member(&[LIKE_STAFF]);
    server.say("before the promotion", &["staff"], &[], None);
    assert_eq!(server.visit(&mut client, "id2", &["staff"]).1, json!([]));
}

/// A server with the same secret that does not know the issuer of the client's tickets. It has logged two messages since the client's join.
fn stranger(client: &mut Client, is_marked: bool) -> Server {
    let mut issuer = Server::of_cluster(OTHER, "other");
    let (mut session, _) = issuer.visit(client, "id1", &["room"]);
    if is_marked {
        session.mark_tickets(&issuer.cx());
        issuer.settle(&mut session, client);
    }
    let mut server = Server { second: issuer.second, ..Server::new() };
    server.say("to the room", &["room"], &[], None);
    server.say("to all", &[], &[], None);
    server
}

#[test]
fn a_ticket_of_another_cluster_gives_no_replay_and_neither_does_its_renewal() {
    for is_marked in [false, true] {
        let mut client = Client::default();
        let mut server = stranger(&mut client, is_marked);
        let mut session = server.connect(&client, "id2");
        server.rejoin(&mut session, &["room"], Stamp::ZERO);
        session.admit_to_namespace(&server.cx());
        assert!(session.resume_namespace(HashSet::default(), &server.cx()).is_none());
        assert_eq!(server.settle(&mut session, &mut client), json!(["/ lost", "room lost"]));
        assert_eq!(server.visit(&mut client, "id3", &["room"]).1, json!([]));
    }
}

#[test]
fn a_mark_does_not_make_a_ticket_of_another_cluster_valid() {
    let mut client = Client::default();
    let mut server = stranger(&mut client, false);
    let mut session = server.connect(&client, "id2");
    server.rejoin(&mut session, &["room"], Stamp::ZERO);
    session.mark_tickets(&server.cx());
    // The connection ends before its backfill begins.
    session.rooms.values_mut().for_each(|room| room.stage = Stage::Joining);
    assert_eq!(server.settle(&mut session, &mut client), json!([]));
    assert!(client.tickets.values().all(|ticket| Ticket::claimed_issuer(ticket) == Some(MARKED)));
    assert_eq!(server.visit(&mut client, "id3", &["room"]).1, json!(["/ lost", "room lost"]));
}

#[test]
fn a_replay_waits_for_the_response_that_names_its_issuer() {
    let mut client = Client::default();
    let mut server = stranger(&mut client, false);
    let mut session = server.connect(&client, "id2");
    session.admit_to_namespace(&server.cx());
    server.step(&mut session, &[EMITTER]);
    assert_eq!(server.sent(), json!([]));
    server.ledger.merge(Record::with_log(OTHER), server.cx().now);
    server.step(&mut session, &[]);
    assert_eq!(server.sent(), json!(["to all", "complete"]));
}

#[test]
fn a_leave_sends_nothing_older_for_a_ticket_of_another_cluster() {
    let mut client = Client::default();
    let mut server = stranger(&mut client, false);
    let mut session = server.connect(&client, "id2");
    server.rejoin(&mut session, &["room"], Stamp::ZERO);
    server.say("live", &["room"], &[], None);
    session.before_leave(&[Some("room".into())], &server.cx());
    assert_eq!(server.sent(), json!(["live"]));
}

#[test]
fn the_namespace_has_no_ticket_and_no_replay_before_the_admission() {
    let (mut server, mut stranger) = (Server::new(), Client::default());
    let mut session = server.connect(&stranger, "id0");
    server.settle(&mut session, &mut stranger);
    assert!(stranger.tickets.is_empty());

    let (mut server, mut client, _) = member(&["room"]);
    server.say("everyone", &[], &[], None);
    server.say("room", &["room"], &[], None);
    let mut session = server.connect(&client, "id2");
    assert!(session.resume_namespace(HashSet::default(), &server.cx()).is_none());
    server.rejoin(&mut session, &["room"], Stamp::ZERO);
    assert_eq!(server.settle(&mut session, &mut client), json!(["room"]));
    session.admit_to_namespace(&server.cx());
    assert_eq!(server.settle(&mut session, &mut client), json!(["everyone"]));
}

#[test]
fn a_handler_that_stays_undecided_lets_only_live_broadcasts_pass() {
    for (missed, expected) in [(Some("missed"), json!(["/ expired", "live"])), (None, json!(["live"]))] {
        let (mut server, mut client, _) = member(&[]);
        if let Some(text) = missed {
            server.say(text, &[], &[], None);
        }
        let mut session = server.connect(&client, "id2");
        server.say("live", &[], &[], None);
        assert_eq!(server.settle(&mut session, &mut client), json!([]));
        server.second += 5;
        assert_eq!(server.settle(&mut session, &mut client), expected);
    }
}

#[test]
fn a_rejected_client_gets_only_the_live_broadcasts() {
    let (mut server, mut client, _) = member(&[]);
    server.say("missed", &[], &[], None);
    let mut session = server.connect(&client, "id2");
    session.began_ms = server.cx().now_ms + 1;
    server.say("live", &[], &[], None);
    session.before_disconnect(&server.cx());
    session.admit_to_namespace(&server.cx());
    assert_eq!(server.settle(&mut session, &mut client), json!(["live"]));
}

#[test]
fn a_connection_that_ends_before_the_admission_leaves_the_namespace_incomplete() {
    let (mut server, mut client) = (Server::new(), Client::default());
    let mut session = server.connect(&client, "id1");
    server.rejoin(&mut session, &["room"], Stamp::ZERO);
    server.settle(&mut session, &mut client);
    server.say("room", &["room"], &[], None);
    assert_eq!(server.visit(&mut client, "id2", &["room"]).1, json!(["/ expired", "room"]));
}

#[test]
fn only_the_clocks_of_other_servers_have_a_grace_and_since_has_none() {
    let (mut server, mut client, _) = member(&["room"]);
    let (joined, to) = (server.cx().now, (&["room"][..], &[][..], None));
    server.say_at(OTHER, joined.minus_us(20_000), "other", to);
    server.say_at(OWN, joined, "own", to);
    assert_eq!(server.visit(&mut client.clone(), "id2", &["room"]).1, json!(["other"]));

    let since = joined.plus_us(SECOND / 2);
    server.say_at(OTHER, since.minus_us(1), "before", to);
    server.say_at(OTHER, since, "after", to);
    let mut session = server.connect(&client, "id3");
    server.rejoin(&mut session, &["room"], since);
    assert_eq!(server.settle(&mut session, &mut client), json!(["after"]));
}

#[test]
fn a_client_cannot_omit_its_earlier_ids() {
    let (mut server, mut client, _) = member(&["room"]);
    server.visit(&mut client, "id2", &["room"]);
    server.visit(&mut client, "id3", &["room"]);
    server.say("except", &["room"], &["id2"], None);
    server.say("own", &["room"], &[], Some("id1"));
    server.say("other", &["room"], &[], Some("id9"));
    assert_eq!(server.visit(&mut client.clone(), "id4", &["room"]).1, json!(["other"]));

    client.tickets.remove(&None);
    assert_eq!(server.visit(&mut client, "id5", &["room"]).1, json!(["/ expired", "room expired"]));
}

#[test]
fn an_excepted_room_holds_after_a_leave_and_on_the_next_connection() {
    let (mut server, mut client, _) = member(&["game", "spies"]);
    server.say("secret", &["game"], &["spies"], None);
    let mut session = server.connect(&client, "id2");
    session.leave(&Some("spies".into()), &server.cx());
    server.say("no secret", &["game"], &["spies"], None);
    server.settle(&mut session, &mut client);
    client.tickets.remove(&Some("spies".into()));
    assert_eq!(server.visit(&mut client.clone(), "id3", &["game"]).1, json!(["no secret"]));
    server.rejoin(&mut session, &["game"], Stamp::ZERO);
    assert_eq!(server.settle(&mut session, &mut client), json!(["no secret"]));
}

#[test]
fn an_excepted_room_holds_if_the_client_leaves_it_before_its_other_rooms_are_live() {
    let (mut server, mut client) = (Server::new(), Client::default());
    let mut session = server.connect(&client, "id1");
    server.rejoin(&mut session, &["game", "spies"], Stamp::ZERO);
    session.admit_to_namespace(&server.cx());
    server.say("secret", &["game"], &["spies"], None);
    session.leave(&Some("spies".into()), &server.cx());
    session.rooms.values_mut().for_each(|room| room.stage = Stage::Joining);
    server.settle(&mut session, &mut client);
    assert_eq!(server.visit(&mut client, "id2", &["game"]).1, json!([]));
}

#[test]
fn a_message_that_is_withheld_in_doubt_makes_the_verdict_incomplete() {
    let (mut server, mut client, _) = member(&["game"]);
    server.say("secret", &["game"], &["spies"], None);
    server.say("secret", &["game"], &["spies"], None);
    server.say("move", &["game"], &[], None);
    let (_, seen) = server.visit(&mut client, "id2", &["game", "spies"]);
    assert_eq!(seen, json!(["game expired", "move"]));
}

#[test]
fn above_the_limit_of_left_rooms_every_excepted_message_is_in_doubt() {
    let names = Vec::from_iter((0..=Past::MAX_LEFT).map(|number| number.to_string()));
    let rooms = Vec::from_iter(names.iter().map(String::as_str).chain(["game"]));
    let (mut server, mut client, _) = member(&rooms);
    server.say("secret", &["game"], &["0"], None);
    let mut session = server.connect(&client, "id2");
    for name in &names {
        session.leave(&Some(name.as_str().into()), &server.cx());
    }
    server.rejoin(&mut session, &["game"], Stamp::ZERO);
    assert_eq!(server.settle(&mut session, &mut client), json!(["game expired"]));
}

#[test]
fn a_command_ends_the_tickets_of_the_clients_that_it_selects_while_they_are_away() {
    let all = json!(["/ expired", "team expired", "user expired"]);
    for (selected, except, left, expected) in [
        (&["user"][..], &[][..], &["team"][..], json!(["team expired"])),
        (&["id1"], &[], &["team"], json!(["team expired"])),
        (&[], &[], &["team"], json!(["team expired"])),
        (&["user"], &[], &[], all.clone()),
        (&[], &[], &[], all),
        (&["another user"], &[], &["team"], json!(["said"])),
        (&["user"], &[], &["another team"], json!(["said"])),
        (&["user"], &["id1"], &[], json!(["said"])),
        (&[], &["user"], &["team"], json!(["said"])),
    ] {
        let (mut server, mut client, _) = member(&["user", "team"]);
        server.command(selected, except, left);
        server.say("said", &["team"], &[], None);
        assert_eq!(server.visit(&mut client, "id2", &["user", "team"]).1, expected, "{selected:?} {left:?}");
    }
}

#[test]
fn a_client_cannot_hide_the_room_by_which_a_command_has_selected_it() {
    let (mut server, mut client, _) = member(&["user", "team"]);
    server.command(&["user"], &[], &["team"]);
    server.say("said", &["team"], &[], None);
    client.tickets.remove(&Some("user".into()));
    assert_eq!(server.visit(&mut client, "id2", &["user", "team"]).1, json!(["team expired"]));
    assert_eq!(server.visit(&mut client, "id3", &["user", "team"]).1, json!([]), "nor with its new ticket");
}

#[test]
fn a_short_connection_does_not_undo_a_command() {
    for selected in ["id1", "staff"] {
        let (mut server, mut client, _) = member(&["user", "team", "staff"]);
        server.command(&[selected], &[], &["team", "staff"]);
        server.visit(&mut client, "id2", &["user"]);
        client.tickets.remove(&Some("staff".into()));
        server.say("said", &["team"], &[], None);
        assert_eq!(server.visit(&mut client, "id3", &["user", "team"]).1, json!(["team expired"]));
        server.say("readmitted", &["team"], &[], None);
        assert_eq!(server.visit(&mut client, "id4", &["user", "team"]).1, json!(["readmitted"]));
    }
}

#[test]
fn a_room_that_a_client_has_had_to_leave_does_not_spare_it() {
    let (mut server, mut client, _) = member(&["user", "team", "staff"]);
    server.command(&["user"], &[], &["staff"]);
    server.command(&["team"], &["staff"], &["team"]);
    server.say("said", &["team"], &[], None);
    assert_eq!(server.visit(&mut client, "id2", &["user", "team"]).1, json!(["team expired"]));
}

#[test]
fn an_excepted_room_holds_until_a_command_ends_a_membership_that_began_in_the_gap() {
    let (mut server, mut client, _) = member(&["user", "team"]);
    server.say("while muted", &["team"], &["muted"], None);
    server.command(&["user"], &[], &["muted"]);
    server.say("afterwards", &["team"], &["muted"], None);
    assert_eq!(server.visit(&mut client, "id2", &["user", "team"]).1, json!(["team expired", "afterwards"]));
}

#[test]
fn a_disconnect_ends_the_tickets_of_earlier_connections_but_not_of_later_ones() {
    let (mut server, mut client, mut first) = member(&["team"]);
    let mut with_first_tickets = client.clone();
    let (mut second, _) = server.visit(&mut client, "id2", &["team"]);
    first.before_disconnect(&server.cx());
    server.settle(&mut first, &mut Client::default());
    server.say("said", &["team"], &[], None);
    assert_eq!(server.visit(&mut client.clone(), "id3", &["team"]).1, json!(["said"]));

    let (mut server, ..) = member(&["team"]);
    second.before_disconnect(&Context { now: server.cx().now.plus_us(SECOND), ..server.cx() });
    server.settle(&mut second, &mut Client::default());
    server.say("said", &["team"], &[], None);
    assert_eq!(
        server.visit(&mut with_first_tickets, "id3", &["team"]).1,
        json!(["/ expired", "team expired"])
    );
}

#[test]
fn a_ticket_ends_if_it_is_not_redeemed_soon_after_a_connect() {
    for (seconds, expected) in [(9, json!(["said"])), (10, json!(["team expired"]))] {
        let (mut server, mut client, _) = member(&["team"]);
        let (mut refused, _) = server.visit(&mut client, "id2", &[]);
        server.second += seconds;
        server.settle(&mut refused, &mut client);
        server.say("said", &["team"], &[], None);
        assert_eq!(server.visit(&mut client, "id3", &["team"]).1, expected);
        server.rejoin(&mut refused, &["team"], Stamp::ZERO);
        assert_eq!(server.settle(&mut refused, &mut client), expected);
    }
}

#[test]
fn a_forgotten_removal_ends_older_tickets_and_a_checkpoint_renews_those_of_connected_clients() {
    let (mut server, mut client, mut session) = member(&["team"]);
    let mut away = client.clone();
    server.command(&["team"], &[], &["another team"]);
    session.wants_checkpoint = true;
    server.settle(&mut session, &mut client);
    server.removals.forget(server.cx().now);
    server.say("said", &["team"], &[], None);
    assert_eq!(server.visit(&mut client, "id2", &["team"]).1, json!(["said"]));
    assert_eq!(server.visit(&mut away, "id3", &["team"]).1, json!(["/ expired", "team expired"]));
}

#[test]
fn the_tickets_of_two_clients_cannot_be_combined() {
    let (mut server, first, _) = member(&["team"]);
    let mut second = Client::default();
    server.visit(&mut second, "id2", &[]);
    server.say("said", &["team"], &[], None);
    second.tickets.extend(first.tickets.into_iter().filter(|(room, _)| room.is_some()));
    assert_eq!(server.visit(&mut second, "id3", &["team"]).1, json!(["team invalid"]));
}

#[test]
fn a_newer_ticket_for_the_selecting_room_hides_no_command() {
    for left in [&[][..], &["team"]] {
        let (mut server, mut client, _) = member(&["user", "team"]);
        server.command(&["user"], &[], left);
        server.say("said", &["team"], &[], None);
        client.tickets.remove(&Some("user".into()));
        server.visit(&mut client, "id2", &["user"]);
        assert_eq!(server.visit(&mut client, "id3", &["user", "team"]).1, json!(["team expired"]));
    }
}

#[test]
fn a_ticket_stays_ended_when_the_client_leaves_the_selecting_room() {
    let (mut server, mut client, _) = member(&["user", "team"]);
    server.say("said", &["team"], &[], None);
    server.command(&["user"], &[], &["team"]);
    let mut session = server.connect(&client, "id2");
    server.settle(&mut session, &mut client);
    session.leave(&Some("user".into()), &server.cx());
    server.rejoin(&mut session, &["team"], Stamp::ZERO);
    assert_eq!(server.settle(&mut session, &mut client), json!(["team expired"]));
}

#[test]
fn a_ticket_from_before_the_last_connection_proves_no_exclusion() {
    let (mut server, mut client, _) = member(&["team", "muted"]);
    server.visit(&mut client, "id2", &["team"]);
    server.say("said", &["team"], &["muted"], None);
    assert_eq!(server.visit(&mut client, "id3", &["team"]).1, json!(["team expired"]));
}

#[test]
fn a_new_room_at_a_reconnect_brings_no_forgotten_removal() {
    let (mut server, mut client, mut session) = member(&["team"]);
    server.command(&["new"], &[], &[]);
    session.wants_checkpoint = true;
    server.settle(&mut session, &mut client);
    server.removals.forget(server.cx().now);
    server.say("said", &["team"], &[], None);
    assert_eq!(server.visit(&mut client, "id2", &["team", "new"]).1, json!(["said"]));
}

#[test]
fn after_many_unusable_tickets_the_others_are_refused() {
    for (count, expected) in [(255, json!([])), (256, json!(["team invalid"]))] {
        let (mut server, mut client, _) = member(&["team"]);
        client.tickets.extend((0..count).map(|number| (Some(format!("a{number}")), "unusable".into())));
        assert_eq!(server.visit(&mut client, "id2", &["team"]).1, expected);
    }
}
