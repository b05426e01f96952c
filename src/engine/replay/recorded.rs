//! Wire compatibility of replay with releases: the current code must write the bytes in `src/tests/recorded.txt`, and read them to the same values.
//!
//! Fields of the same type have different values, so that a change of their order is detected.

use std::cell::Cell;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde_json::json;
use socketioxide_core::Value;

use super::backfill::exchange::{Kind, MessageRange, Part, REQUEST, Request};
use super::client_hash;
use super::clock::Stamp;
use super::ledger::{Backup, Horizon, Host, LivenessReport, LogFate, Record, Site};
use super::log::Digests;
use super::log::Message;
use super::log::emitters::Summary;
use super::offset::{Encoded, Offset};
use super::range::{ALL_EMITTERS, Cursor};
use super::removals::Removal;
use super::room_id::{Digest, RoomId};
use super::session::needs::Query;
use super::session::protocol::{Control, ResumeRequest};
use super::session::ticket::{Body, MARKED, Membership, Past, Standing};
use super::verdict::{Incomplete, Loss};
use crate::base::domain::{Domain, Place};
use crate::base::ids::{Incarnation, InstanceId, NamespaceId, NodeId};
use crate::quic::tls::ClusterSecret;
use crate::quic::wire::PayloadKind;
use crate::quic::wire::flags::HAS_TRAILER;
use crate::quic::wire::recorded::Recording;

const A: InstanceId = InstanceId([1, 2, 3, 4, 5, 6]);
const B: InstanceId = InstanceId([250, 251, 252, 253, 254, 255]);
const STAMP: u64 = 1_797_000_000_000_000;
const ROOM: u64 = 0x1122_3344_5566_7788;
const OFFSET: Offset = Offset { origin: B, number: STAMP };
const HORIZON: Horizon = Horizon {
    lost_until: Stamp(11),
    unkept_until: Stamp(12),
    single_copy_until: Stamp(13),
    last_end: Stamp(14),
    clock_jump: Stamp(STAMP),
};
const HANDED_OVER: LogFate = LogFate::HandedOver { successor: B, began: Stamp(STAMP) };
const REASONS: [Incomplete; 6] = [
    Incomplete::Expired,
    Incomplete::Evicted,
    Incomplete::Lost,
    Incomplete::Unkept,
    Incomplete::Invalid,
    Incomplete::Pending,
];
const TEXT: Encoded<'_> =
    Encoded { kind: PayloadKind::SocketIoText, attachments: &[], payload: br#"["said",7]"# };
const MSGPACK: Encoded<'_> =
    Encoded { kind: PayloadKind::SocketIoBytes, attachments: &[], payload: b"\x92\xa4said\x07" };
const ATTACHED: Encoded<'_> =
    Encoded { attachments: &[2], payload: br#"["said",{"_placeholder":true,"num":0}]xy"#, ..TEXT };
const EVENTS: [(&str, Encoded<'_>); 3] = [("text", TEXT), ("MessagePack", MSGPACK), ("attachment", ATTACHED)];

#[test]
fn names_flags_and_hashes_match_the_released_bytes() {
    let mut recording = Recording::of("replay constant");
    recording.check_bytes("event", REQUEST);
    recording.check_bytes("trailer flag", [HAS_TRAILER]);
    recording.check_body("client hash", &client_hash("AAAAAAAAAAAAAAHs"));
    let instance = InstanceId::new(&NodeId::new("a").unwrap(), Incarnation(STAMP));
    recording.check_body("instance", &instance);
    recording.check_body("event origin", &instance.event_origin());
}

#[test]
fn requests_match_the_released_bytes() {
    let mut recording = Recording::of("replay request");
    let query = Query {
        room: ROOM,
        position: Stamp(STAMP),
        first_readable: Stamp(300),
        cursor: vec![(A, 7), (B, STAMP)],
    };
    let fetch = |queries| Kind::Fetch { version: 9, alive: vec![A, B], queries };
    let request = |kind: Kind, flag: &str| -> Request {
        from_fields(json!({
            "stamp": STAMP + 1, "horizon": HORIZON, "kind": kind,
            "has_replay": flag == "replay", "was_apart": flag == "apart", "knows_emitters": flag == "strays",
        }))
    };
    for (name, kind) in [
        ("fetch", fetch(Some(vec![query]))),
        ("fetch of all rooms", fetch(None)),
        ("take over", Kind::TakeOver { predecessors: vec![A, B] }),
        ("handed over", Kind::HandedOver(HANDED_OVER)),
        ("not handed over", Kind::HandedOver(LogFate::Crashed)),
    ] {
        recording.check_body(name, &request(kind, "replay"));
    }
    for flag in ["apart", "strays"] {
        recording.check_body(&format!("flag {flag}"), &request(fetch(Some(Vec::new())), flag));
    }
}

#[test]
fn response_parts_match_the_released_bytes() {
    let mut recording = Recording::of("replay part");
    let mut check = |name: &str, part: Part| recording.check_body(name, &vec![part]);
    let status = json!({
        "stamp": STAMP + 1, "watermark": STAMP + 2, "horizon": HORIZON, "has_replay": true, "epoch": -70_000, "version": 9, "lost": [A, B],
    });
    check("status", Part::Status(from_fields(status)));
    check(
        "live server",
        Part::Server(Record {
            id: A,
            ended: None,
            gone: Stamp(0),
            has_replay: None,
            epoch: None,
            host: None,
            site: None,
            covered: Vec::new(),
            late_meeting: None,
        }),
    );
    for (name, end) in [("crashed server", LogFate::Crashed), ("drained server", HANDED_OVER)] {
        let ended = Some((end, Stamp(STAMP + 1)));
        check(
            name,
            Part::Server(Record {
                id: A,
                ended,
                gone: Stamp(STAMP + 2),
                has_replay: Some(true),
                epoch: Some(-70_000),
                host: None,
                site: None,
                covered: Vec::new(),
                late_meeting: None,
            }),
        );
    }
    for reason in REASONS {
        let offset = (reason == Incomplete::Evicted).then_some(OFFSET);
        check(
            &format!("loss {}", reason.name()),
            Part::Loss(ROOM, Loss { stamp: Stamp(STAMP + 1), offset, reason }),
        );
    }
    for (name, event) in EVENTS {
        check(&format!("message {name}"), Part::Message(message(event), 1_500));
    }
    check("accepted", Part::Accepted);
    check("taken over", Part::TakenOver(Stamp(STAMP)));
}

#[test]
fn retention_matches_the_released_bytes() {
    let mut recording = Recording::of("replay retention");
    let newest = Offset { origin: A, number: 300 };
    recording.check_body("all emitters", &ALL_EMITTERS);
    for (name, kind) in [
        ("request journals", Kind::Journals(vec![newest, Offset { origin: B, number: 0 }])),
        ("request emitter gap", Kind::EmitterGap(A)),
    ] {
        recording.check_body(name, &request(kind));
    }
    let summary = Summary { newest, first_arrival: Stamp(STAMP), last_arrival: Stamp(STAMP + 1) };
    for (name, part) in [
        ("part emitters version", Part::EmittersVersion(300)),
        ("part emitter", Part::Emitter(summary)),
        ("part arrival", Part::Arrival(Stamp(STAMP))),
    ] {
        recording.check_body(name, &vec![part]);
    }
    for (parser, kind) in [("text", TEXT.kind), ("MessagePack", MSGPACK.kind)] {
        let emitters = Some((Stamp(STAMP + 1), vec![A]));
        let control = Control { position: Some(OFFSET), emitters, ..Control::default() };
        recording.check_bytes(&format!("control in {parser}"), flushed(control, kind));
    }
}

#[test]
fn a_late_meeting_matches_the_released_bytes() {
    let mut recording = Recording::of("replay meeting");
    recording.check_body("part", &vec![Part::LateMeeting(Stamp(STAMP))]);
}

#[test]
fn host_replicas_match_the_released_bytes() {
    let mut recording = Recording::of("replay host");
    recording.check_body("single until", &vec![Part::SingleHostUntil(Stamp(STAMP))]);
    for (name, ip) in [("IPv4", "10.0.0.7"), ("IPv6", "fd00::7")] {
        recording.check_body(name, &vec![Part::Host(Host { ip: ip.parse().unwrap(), until: Stamp(STAMP) })]);
    }
}

#[test]
fn substitutes_match_the_released_bytes() {
    let mut recording = Recording::of("replay substitute");
    let range = MessageRange { oldest: Stamp(STAMP), newest: Stamp(STAMP + 2), origins: [A, B].into() };
    for (name, kind) in [
        ("request", Kind::Substitute(range.clone())),
        ("request fetch range", Kind::FetchRange(range)),
        ("request unsent", Kind::Unsent(vec![ROOM, 21])),
    ] {
        recording.check_body(name, &request(kind));
    }
}

#[test]
fn rights_match_the_released_bytes() {
    let mut recording = Recording::of("replay rights");
    let ns = NamespaceId::new("/chat").unwrap();
    let [room, other] = [Some("grün"), None].map(|name| RoomId::of(&ns, name));
    recording.check_body("room ids", &[room, other]);
    let (rooms, except) = ([room.digest].into(), [other.digest].into());
    let removal =
        Removal { subject: Digest([7; 16]), stamp: Stamp(STAMP), generation: Some(3), rooms, except };
    recording.check_body("request removals", &request(Kind::Removals(vec![removal.clone()])));
    recording.check_body("request fetch removals", &request(Kind::FetchRemovals));
    let digests =
        Digests { rooms: removal.rooms.clone(), except: removal.except.clone(), sender: Digest([8; 16]) };
    let parts = vec![Part::Digests(digests), Part::Removal(removal), Part::Forgotten(300, Stamp(STAMP))];
    recording.check_body("parts", &parts);

    let keys = [ClusterSecret::parse(&"5e".repeat(32)).unwrap().session_key().unwrap()];
    let standing = Standing { client: [9; 6], generation: 3, issued: Stamp(STAMP + 70_000) };
    let left = vec![Membership { room, since: Stamp(1), until: Stamp(STAMP) }];
    let past = Past { ids: vec![Digest([8; 16])], ids_from: Stamp(2), left, left_from: Stamp(3) };
    for (name, room, past) in [("room ticket", room, None), ("namespace ticket", other, Some(past))] {
        let body = Body::new(B, Stamp(STAMP), standing, past);
        let recorded = recording.check_bytes(name, body.sign(&keys, room.digest));
        assert_eq!(Body::read(&keys, str::from_utf8(&recorded).unwrap(), room.digest), Some(body));
    }
}

#[test]
fn liveness_reports_match_the_released_bytes() {
    let mut recording = Recording::of("replay sighting");
    let query =
        Query { room: ROOM, position: Stamp(STAMP), first_readable: Stamp(300), cursor: vec![(A, 7)] };
    for (name, queries) in [("request fetch", Some(vec![query])), ("request fetch of all rooms", None)] {
        let kind = Kind::FetchWithLiveness {
            version: 9,
            emitters_version: 10,
            alive: vec![A],
            queries,
            absent: vec![B],
        };
        recording.check_body(name, &request(kind));
    }
    for (name, lost) in [("part linked", None), ("part lost", Some(Stamp(STAMP + 1)))] {
        let liveness_report =
            LivenessReport { id: B, is_linked: lost.is_none(), ran_until: Stamp(STAMP), lost, site: None };
        recording.check_body(name, &vec![Part::LivenessReport(liveness_report)]);
    }
}

#[test]
fn backups_and_sites_match_the_released_bytes() {
    let mut recording = Recording::of("replay domain");
    let backup = Backup { began: Stamp(STAMP), omitted: vec![A, B] };
    recording.check_body("request back up", &request(Kind::BackUp));
    recording.check_body("request backed up", &request(Kind::BackedUp(backup.clone())));
    let domain = Domain::new("grün").unwrap();
    let site = |ip: &str, until: Option<u64>, flag: &str| -> Site {
        from_fields(json!({
            "place": Place::new(ip.parse().unwrap(), Some(&domain)), "single_domain_until": until,
            "is_cross_domain": flag == "cross-domain", "is_written_off": flag == "written off", "was_listed": flag == "listed",
        }))
    };
    for (name, part) in [
        ("part backed up", Part::BackedUp(backup)),
        ("part single until", Part::SingleDomainUntil(Stamp(STAMP))),
        ("part server site pledged", Part::ServerSite(site("10.0.0.7", Some(STAMP), "cross-domain"))),
        ("part server site written off", Part::ServerSite(site("fd00::7", None, "written off"))),
        ("part sighting site listed", Part::LivenessSite(site("10.0.0.7", None, "listed"))),
    ] {
        recording.check_body(name, &vec![part]);
    }
}

#[test]
fn covered_servers_and_room_lists_match_the_released_bytes() {
    let mut recording = Recording::of("replay doubts");
    recording.check_body("request covered", &request(Kind::Covered(vec![A, B])));
    recording.check_body("request rooms", &request(Kind::Rooms { after: Some(Stamp(STAMP)) }));
    recording.check_body("part covered", &vec![Part::Covered(vec![A, B])]);
    recording.check_bytes("idle goodbye", crate::peers::close::ExitKind::Failed.goodbye(true));
}

#[test]
fn the_mark_of_a_ticket_matches_the_released_bytes() {
    let mut recording = Recording::of("replay ticket");
    recording.check_body("issuer with an unreported gap", &MARKED);
}

#[test]
fn trailers_and_wrapped_events_match_the_released_bytes() {
    let mut recording = Recording::of("replay event");
    for (name, event) in EVENTS {
        let recorded =
            recording.check_bytes(&format!("{name} with trailer"), event.with_trailer(OFFSET).unwrap());
        let read = Encoded { payload: &recorded, ..event }.without_trailer();
        assert_eq!(read, Some((OFFSET, Bytes::from_static(event.payload))));
        recording.check_bytes(&format!("{name} wrapped"), event.wrapped(OFFSET).unwrap());
    }
}

/// Only clients read these.
#[test]
fn control_events_match_the_released_bytes() {
    let mut recording = Recording::of("replay control");
    let room = |name: &str| Some(name.into());
    let update = || Control {
        is_hello: false,
        ended: Vec::new(),
        tickets: [(None, Some("new".into())), (room("attic"), None)].into(),
        renewed: [(room("lobby"), "renewed".into())].into(),
        progress: [(room("lobby"), Cursor::from_iter([(A, 7), (B, STAMP)]))].into(),
        live: vec![None, room("lobby")],
        position: Some(OFFSET),
        emitters: None,
        rejoined: [(None, None), (room("lobby"), Some(Incomplete::Evicted))].into(),
    };
    for (parser, kind) in [("text", TEXT.kind), ("MessagePack", MSGPACK.kind)] {
        for (name, control) in
            [("hello", Control { is_hello: true, ..Control::default() }), ("update", update())]
        {
            recording.check_bytes(&format!("{name} in {parser}"), flushed(control, kind));
        }
    }
}

/// Only clients write it, so it has no recorded line.
#[test]
fn the_resume_request_of_a_released_client_is_read() {
    let request = ResumeRequest::read(&json!({
        "v": 2, "was": ["earlier"], "more": true, "tickets": [[null, "x"], ["lobby", "y"]], "seen": {}, "away": 9,
        "groups": [{ "rooms": 1, "position": "-vv8_f7_.1797000000000000", "seen": { "AQIDBAUG": 7 } }, { "rooms": 1, "away": 300 }],
    })).unwrap();
    assert!(request.is_partial && !request.is_malformed);
    assert_eq!(request.was, ["earlier"]);
    let [namespace, lobby] = &request.groups[..] else { panic!("two groups") };
    assert_eq!(namespace.position, Some(OFFSET));
    assert_eq!(*namespace.cursor, Cursor::from_iter([(A, 7)]));
    assert_eq!(namespace.tickets, [(None, "x".into())]);
    assert_eq!(lobby.tickets, [(Some("lobby".into()), "y".into())]);
}

fn flushed(mut control: Control, kind: PayloadKind) -> Vec<u8> {
    let sent = Cell::new(Vec::new());
    control.flush(kind, |event| {
        let bytes = match &event {
            Value::Str(text, _) => text.as_bytes(),
            Value::Bytes(bytes) => &bytes[..],
        };
        sent.set([&sent.take()[..], bytes].concat());
        true
    });
    sent.take()
}

fn request(kind: Kind) -> Request {
    Request {
        stamp: Stamp(STAMP + 1),
        horizon: HORIZON,
        has_replay: true,
        was_apart: false,
        knows_emitters: true,
        kind,
    }
}

fn message(event: Encoded<'static>) -> Message {
    Message {
        offset: OFFSET,
        stamp: Stamp(STAMP + 1),
        arrival: Stamp::ZERO,
        rooms: [ROOM, 21].into(),
        except: [22].into(),
        sender: 23,
        kind: event.kind,
        attachments: event.attachments.into(),
        payload: Bytes::from_static(event.payload),
        digests: Default::default(),
    }
}

/// Builds a value whose fields are private to its module. The field names are not on the wire.
fn from_fields<T: DeserializeOwned>(fields: serde_json::Value) -> T {
    serde_json::from_value(fields).unwrap()
}
