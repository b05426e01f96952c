//! Wire compatibility with the released version: the current code must decode the recorded bytes, and must encode the same bytes again.
//!
//! `recorded.txt` has one line for each kind of frame, response and gossip message, with its name and its bytes in hexadecimal. It also
//! has the first byte of each kind of stream, which the link tests use. Lines are never changed. New messages get new lines when they are
//! released. The lines for other formats, such as replay, are checked beside their private types, with a [`Recording`].
//!
//! The JSON messages between Node.js servers are recorded in `src/nodejs/tests/released`.

use std::fs;
use std::path::Path;

use bytes::Bytes;
use chitchat::Serializable;
use smallvec::SmallVec;
use socketioxide_core::{Sid, Str, Value};

use crate::base::domain::{Domain, ReplicationMode};
use crate::base::trace::TraceContext;
use crate::engine::presence::room_watch::RoomUpdate;
use crate::gossip::chitchat::transport::read as read_gossip;
use crate::peers::LinkError;
use crate::peers::close::{CloseCode, ExitKind};
use crate::quic::wire::acks::{NoAck, decode_ack, encode_ack};
use crate::quic::wire::extensions::Extension;
use crate::quic::wire::recorded::{RECORDED, Recording, line};
use crate::quic::wire::*;

fn broadcast() -> BroadcastHeader<'static> {
    BroadcastHeader {
        ns: "/chat",
        kind: PayloadKind::SocketIoText,
        flags: 6,
        rooms: ["lobby", "grün"].into(),
        except: ["quiet"].into(),
        server: Some("AAAAAAAAAAAAAAAA"),
        socket: Some("BBBBBBBBBBBBBBBB"),
        attachments: [1, 2].into(),
        trace: TraceContext::new([1; 16], [2; 8], 1).ok(),
    }
}

/// Each kind of frame, with a payload.
fn frames() -> Vec<(String, Header<'static>, Vec<u8>)> {
    let mut frames = Vec::new();
    let mut add =
        |name: &str, header, payload: &[u8]| frames.push((name.to_owned(), header, payload.to_vec()));
    let hello = Hello {
        protocol: PROTOCOL,
        cluster: "roomcast",
        node: "a",
        incarnation: 1_797_000_000_000_000,
        nonce: 300,
        advertise: "[fd00::7]:7946",
        is_emitter: false,
    };
    add("hello", Header::Hello(hello.clone()), b"");
    add("hello of an emitter", Header::Hello(Hello { is_emitter: true, ..hello }), b"");
    for kind in [
        RefusalKind::Own,
        RefusalKind::Stale { newer: 70_000 },
        RefusalKind::Duplicate,
        RefusalKind::Stopping,
        RefusalKind::Other,
    ] {
        add(&format!("refused {kind:?}"), Header::Refused(Refusal { kind, text: "why" }), b"");
    }
    add("resume", Header::Resume(Resume { epoch: u64::MAX, received: Some((251, 65_536)) }), b"");
    add("resume of a new server", Header::Resume(Resume { epoch: 1, received: None }), b"");
    add("start", Header::Start { first: 1 << 40 }, b"");
    let heartbeat =
        Heartbeat { applied: 7, clock_us: 1 << 33, complete_until_us: 1 << 32, difference_us: Some(-70_000) };
    add("heartbeat", Header::Heartbeat(heartbeat), b"");
    add("first heartbeat", Header::Heartbeat(Heartbeat { difference_us: None, ..heartbeat }), b"");
    for part in [RoomsPart::Snapshot { first: true, last: false }, RoomsPart::Update, RoomsPart::Namespaces] {
        let header = RoomsHeader { part, since_us: 1 << 33, opened: 1 };
        add(&format!("rooms {part:?}"), Header::Rooms(header), &[7; 16]);
    }
    add("broadcast", Header::Broadcast(broadcast()), b"hello");
    for kind in [PayloadKind::Native, PayloadKind::SocketIoBytes] {
        let (rooms, except) = (SmallVec::new(), SmallVec::new());
        let header =
            BroadcastHeader { kind, rooms, except, server: None, socket: None, trace: None, ..broadcast() };
        add(&format!("broadcast {kind:?}"), Header::Broadcast(header), b"hello");
    }
    for op in [
        Op::Deliver,
        Op::Join,
        Op::Leave,
        Op::Disconnect,
        Op::Rooms,
        Op::Sockets,
        Op::Count,
        Op::RoomSizes,
        Op::ServerEvent,
        Op::WatchRooms,
    ] {
        let (names, to) = (["attic"].into(), broadcast());
        let header =
            RequestHeader { id: 1 << 20, op, timeout_ms: 5_000, credit: 256, at_us: 1 << 33, names, to };
        add(&format!("request {op:?}"), Header::Request(header), b"hello");
    }
    add("answer", Header::Response { id: 251 }, b"hello");
    for status in [EndStatus::Done, EndStatus::Busy, EndStatus::Failed] {
        add(&format!("end {status:?}"), Header::End { id: 251, status }, b"");
    }
    add("credit", Header::Credit { id: 251, answers: 256 }, b"");
    add("cancel", Header::Cancel { id: 251 }, b"");
    add("members", Header::Members, b"\0");
    frames
}

/// The bytes of each kind of response.
fn responses() -> Vec<(&'static str, Vec<u8>)> {
    let sid: Sid = "AAAAAAAAAAAAAAHs".parse().unwrap();
    let ack = |ack| encode_ack((sid, ack)).unwrap();
    let text = Value::Str(Str::from("[true]"), Some([vec![1, 2].into()].into()));
    let socket = SocketRecord {
        id: "AAAAAAAAAAAAAAHs".into(),
        server: Some("BBBBBBBBBBBBBBBB".into()),
        rooms: vec!["lobby".into()],
        data: b"ann".to_vec(),
    };
    let member =
        |addr: &str| MemberRecord { id: "a".into(), incarnation: 1 << 50, addr: addr.parse().unwrap() };
    let responses = [
        ("acknowledgement", ack(Ok(text))),
        ("acknowledgement in MessagePack", ack(Ok(Value::Bytes(vec![1, 2].into())))),
        ("no acknowledgement", ack(Err(NoAck::Timeout))),
        ("acknowledgement of the native API", Acknowledged::Given(258, b"yes".to_vec().into()).encode()),
        ("none of the native API", Acknowledged::Failed(AckError::Dropped, vec![1, 2]).encode()),
        ("none in time of the native API", Acknowledged::Failed(AckError::TimedOut, vec![1, 2]).encode()),
        ("a too large one of the native API", Acknowledged::Failed(AckError::TooLarge, vec![258]).encode()),
        ("rooms", encode_body(&["lobby", "attic"].as_slice()).unwrap()),
        ("sockets", encode_body(&[socket].as_slice()).unwrap()),
        ("count", encode_body(&300u64).unwrap()),
        ("room sizes", encode_body(&[RoomRecord { room: "lobby".into(), members: 300 }].as_slice()).unwrap()),
        ("members", encode_body(&[member("10.0.0.7:7946"), member("[fd00::7]:7946")].as_slice()).unwrap()),
        ("all rooms follow", encode_body(&RoomUpdate::Begin).unwrap()),
        ("some rooms", encode_body(&RoomUpdate::Rooms { ns: "/chat", rooms: vec!["lobby"] }).unwrap()),
        ("these were all", encode_body(&RoomUpdate::End).unwrap()),
        ("a room is closed", encode_body(&RoomUpdate::Deleted { ns: "/chat", room: "lobby" }).unwrap()),
    ];
    responses.into_iter().map(|(name, bytes)| (name, bytes.to_vec())).collect()
}

fn encode(header: &Header<'_>, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    encode_header(header, payload.len(), &mut frame).unwrap();
    [frame, payload.to_vec()].concat()
}

#[test]
fn encoding_matches_the_released_bytes() {
    let frames = frames().into_iter().map(|(name, header, payload)| {
        let frame = encode(&header, &payload);
        let (read, used) = decode_header(&frame[LENGTH_BYTES..]).unwrap();
        assert_eq!(
            (format!("{read:?}"), &frame[LENGTH_BYTES + used..]),
            (format!("{header:?}"), &payload[..])
        );
        line("frame", &name, &frame)
    });
    let responses = responses().into_iter().map(|(name, bytes)| line("answer", name, &bytes));
    let made: Vec<String> = frames.chain(responses).collect();
    let is_made = |line: &&str| line.starts_with("frame") || line.starts_with("answer");
    let recorded: Vec<&str> = RECORDED.lines().filter(is_made).collect();
    assert_eq!(made, recorded);
}

#[test]
fn released_responses_are_decoded() {
    let read = |name: &str| {
        let start = format!("answer {name}: ");
        let line = RECORDED.lines().find_map(|line| line.strip_prefix(&start)).unwrap();
        Bytes::from(bytes(line))
    };
    let ack = |name| decode_ack(&read(name)).unwrap().1;
    assert!(matches!(ack("acknowledgement"), Ok(Value::Str(_, Some(attached))) if attached.len() == 1));
    assert!(matches!(ack("acknowledgement in MessagePack"), Ok(Value::Bytes(_))));
    assert!(matches!(ack("no acknowledgement"), Err(NoAck::Timeout)));
    let given = Acknowledged::decode(&read("acknowledgement of the native API"));
    assert_eq!(given, Ok(Acknowledged::Given(258, Bytes::from_static(b"yes"))));
    for (name, why, clients) in [
        ("none of the native API", AckError::Dropped, vec![1, 2]),
        ("none in time of the native API", AckError::TimedOut, vec![1, 2]),
        ("a too large one of the native API", AckError::TooLarge, vec![258]),
    ] {
        assert_eq!(Acknowledged::decode(&read(name)), Ok(Acknowledged::Failed(why, clients)));
    }
    assert_eq!(decode_body::<Vec<String>>(&read("rooms")).unwrap(), ["lobby", "attic"]);
    assert_eq!(decode_body::<Vec<SocketRecord>>(&read("sockets")).unwrap()[0].data, b"ann");
    assert_eq!(decode_body::<u64>(&read("count")), Ok(300));
    assert_eq!(decode_body::<Vec<RoomRecord>>(&read("room sizes")).unwrap()[0].members, 300);
    assert_eq!(decode_body::<Vec<MemberRecord>>(&read("members")).unwrap()[1].incarnation, 1 << 50);
    assert!(matches!(decode_body(&read("all rooms follow")), Ok(RoomUpdate::Begin)));
    assert!(matches!(decode_body(&read("some rooms")), Ok(RoomUpdate::Rooms { ns: "/chat", .. })));
    assert!(matches!(decode_body(&read("these were all")), Ok(RoomUpdate::End)));
    assert!(matches!(decode_body(&read("a room is closed")), Ok(RoomUpdate::Deleted { room: "lobby", .. })));
}

#[test]
fn released_gossip_survives_a_round_trip() {
    let messages: Vec<Vec<u8>> = RECORDED
        .lines()
        .filter(|line| line.starts_with("gossip"))
        .map(|line| bytes(line.rsplit(' ').next().unwrap()))
        .collect();
    assert_eq!(messages.len(), 4);
    for message in messages {
        let read = read_gossip(&message, |_| true).expect("a valid chitchat message");
        assert_eq!(read.serialize_to_vec(), message);
    }
}

#[test]
fn presence_matches_the_released_bytes() {
    let mut recording = Recording::of("presence");
    recording.check_body("operation", &Op::WatchClients);
    let watches = vec![
        WatchChange::End { watch: 7 },
        WatchChange::Begin { watch: 300, ns: "/chat", room: "grün", only_size: false },
        WatchChange::Begin { watch: 301, ns: "/", room: "lobby", only_size: true },
    ];
    let recorded = recording.check_bytes("watches", encode_body(&watches).unwrap());
    assert_eq!(decode_body(&recorded), Ok(watches));
    let here = vec![SocketRecord {
        id: "AAAAAAAAAAAAAAHs".into(),
        server: Some("BBBBBBBBBBBBBBBB".into()),
        rooms: Vec::new(),
        data: b"ann".to_vec(),
    }];
    let empty = || RoomChange { watch: 300, ..RoomChange::default() };
    for (name, change) in [
        ("snapshot start", RoomChange { is_first: true, here: here.clone(), ..empty() }),
        ("snapshot end", RoomChange { is_last: true, ..empty() }),
        ("delta", RoomChange { left: vec!["7".into()], here, ..empty() }),
        ("count", RoomChange { size: 70_000, ..empty() }),
    ] {
        recording.check_body(name, &vec![change]);
    }
}

#[test]
fn extensions_match_the_released_bytes() {
    let mut recording = Recording::of("extension");
    let own = extensions::decode(&extensions::encode(false, None)).unwrap();
    let release = recording.check_bytes("list of 0.11.0", extensions::tests::of_release("0.11.0", 26));
    let release = extensions::decode(&release).unwrap();
    assert!(own.has_required() && release.has_required());
    let numbers = [Extension::Version, Extension::Forwarding, Extension::Survey, Extension::FailureDomain];
    recording.check_bytes("numbers", numbers.map(|extension| extension as u8));
    for (name, header) in [
        ("frame queued before", Header::QueuedBefore { before_us: 1 << 33 }),
        ("frame barrier", Header::Barrier { until_us: 1 << 33 }),
        ("frame barrier ack", Header::BarrierAck { until_us: 1 << 33 }),
        ("frame backdated", Header::Backdated { than: 300, place: 7 }),
        ("frame lost count", Header::LostCount { messages: 300 }),
    ] {
        let recorded = recording.check_bytes(name, encode(&header, b""));
        let (read, _) = decode_header(&recorded[LENGTH_BYTES..]).unwrap();
        assert_eq!(format!("{read:?}"), format!("{header:?}"));
    }
}

#[cfg(any(feature = "bridge", feature = "socketioxide"))]
#[test]
fn the_flag_of_a_command_by_id_matches_the_released_bytes() {
    Recording::of("command flag").check_bytes("socket id", [flags::SOCKET_ID]);
}

/// On the bidirectional stream, only this flag tells the receiver that a broadcast has no number.
#[test]
fn the_volatile_flag_matches_the_released_bytes() {
    Recording::of("volatile").check_bytes("flag", [flags::VOLATILE]);
}

#[test]
fn goodbyes_match_the_released_bytes() {
    let mut recording = Recording::of("close");
    recording.check_bytes("code left", [CloseCode::Left as u8]);
    for (name, end) in
        [("failed", ExitKind::Failed), ("stopped", ExitKind::Stopped), ("drained", ExitKind::Drained)]
    {
        recording.check_bytes(&format!("reason {name}"), end.reason());
    }
}

#[test]
fn failure_domains_match_the_released_bytes() {
    let mut recording = Recording::of("domain");
    for (name, domain, entry) in [
        ("extension without a name", None, "\x11\x00"),
        ("extension with a name", Domain::new("grün").ok(), "\x11\x05grün"),
    ] {
        let recorded = recording.check_bytes(name, entry);
        // The whole list changes with the version, and with each new extension.
        let written = extensions::encode(false, domain.as_ref());
        assert!(written.windows(recorded.len()).any(|it| it == recorded), "{name}");
        let read = extensions::decode(&recorded).unwrap();
        assert!(read.has(Extension::FailureDomain));
        assert_eq!(read.domain, domain);
    }
    let modes = [
        ReplicationMode::Independent,
        ReplicationMode::Replicated,
        ReplicationMode::CrossDomain,
        ReplicationMode::Fenced,
    ];
    let recorded = recording.check_bytes("standings", modes.map(|replication_mode| replication_mode as u8));
    assert!(recorded.into_iter().map(ReplicationMode::from_byte).eq(modes));
    let heartbeat =
        Heartbeat { applied: 7, clock_us: 1 << 33, complete_until_us: 1 << 32, difference_us: None };
    let frame = encode(&Header::Heartbeat(heartbeat), &[ReplicationMode::CrossDomain as u8]);
    let recorded = recording.check_bytes("pledged heartbeat", frame);
    let (_, used) = decode_header(&recorded[LENGTH_BYTES..]).unwrap();
    assert_eq!(ReplicationMode::from_byte(recorded[LENGTH_BYTES + used]), ReplicationMode::CrossDomain);
}

#[test]
fn the_refusal_by_another_cluster_matches_the_released_bytes() {
    let error = |ours: &str, theirs: &str| LinkError::Cluster { ours: ours.into(), theirs: theirs.into() };
    let text = error("chat", "game").to_string();
    // The advice after the last quote may change.
    let start = &text[..=text.rfind('"').unwrap()];
    Recording::of("refusal").check_bytes("by another cluster", start);
    assert_eq!(LinkError::refused(start), error("game", "chat"));
}

/// A [`Recording`] notices only unchecked lines of its own kind, so a rewrite could drop a whole test unnoticed.
#[test]
fn every_kind_of_the_released_bytes_has_a_test() {
    // The tests of these kinds read the lines themselves.
    let mut kinds = ["frame ", "answer ", "gossip ", "stream "].map(String::from).to_vec();
    let mut paths = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("src")];
    while let Some(path) = paths.pop() {
        if path.is_dir() && !path.ends_with("node_modules") {
            paths.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(path).unwrap();
            let calls = text.split("Recording::of(\"").skip(1);
            kinds.extend(calls.map(|call| format!("{} ", call.split('"').next().unwrap())));
        }
    }
    for line in RECORDED.lines() {
        assert!(kinds.iter().any(|kind| line.starts_with(kind)), "no test checks `{line}`");
    }
}

fn bytes(text: &str) -> Vec<u8> {
    let digits = text.as_bytes().chunks(2).map(|digits| std::str::from_utf8(digits).unwrap());
    digits.map(|digits| u8::from_str_radix(digits, 16).unwrap()).collect()
}
