use smallvec::SmallVec;

use super::*;
use crate::base::trace::TraceContext;
use crate::tests::cases;

const LIMITS: FrameLimits = FrameLimits { max_frame_bytes: 1 << 20, max_room_bytes: 256 };

fn broadcast<'a>(rooms: Names<'a>) -> BroadcastHeader<'a> {
    BroadcastHeader {
        ns: "/chat",
        kind: PayloadKind::Native,
        flags: 2,
        rooms,
        except: ["quiet"].into(),
        server: None,
        socket: Some("abc"),
        attachments: SmallVec::new(),
        trace: None,
    }
}

fn request<'a>(names: Names<'a>, to: BroadcastHeader<'a>) -> Header<'a> {
    Header::Request(RequestHeader {
        id: u64::MAX,
        op: Op::Join,
        timeout_ms: 1,
        credit: 1,
        at_us: u64::MAX,
        names,
        to,
    })
}

fn encode(header: &Header<'_>, payload: &[u8]) -> Result<Vec<u8>, FrameError> {
    let mut wire = Vec::new();
    encode_header(header, payload.len(), &mut wire)?;
    wire.extend_from_slice(payload);
    Ok(wire)
}

fn round_trip(header: &Header<'_>, payload: &[u8]) {
    let wire = encode(header, payload).unwrap();
    let length = frame_len(&wire, &LIMITS).unwrap().unwrap();
    assert_eq!(length + LENGTH_BYTES, wire.len());
    let (read, used) = decode_header(&wire[LENGTH_BYTES..]).unwrap();
    // Compared as text, because `SmallVec` makes the lifetime of a header invariant.
    assert_eq!(format!("{read:?}"), format!("{header:?}"));
    assert_eq!(&wire[LENGTH_BYTES + used..], payload);
    // The bytes must be those of bincode, even if the header is encoded without it.
    assert_eq!(wire[LENGTH_BYTES..][..used], bincode::serde::encode_to_vec(header, BINCODE).unwrap());
}

#[test]
fn frames_round_trip() {
    round_trip(&Header::Broadcast(broadcast(["lobby", "other"].into())), b"hello");
    let trace = TraceContext::new([1; 16], [2; 8], 1).ok();
    round_trip(
        &Header::Broadcast(BroadcastHeader { server: Some("s"), trace, ..broadcast(SmallVec::new()) }),
        b"",
    );
    let attachments = [250, 251, 65_535, 65_536].into();
    round_trip(
        &Header::Broadcast(BroadcastHeader { attachments, ..broadcast(SmallVec::new()) }),
        &[0; 200_000],
    );
    round_trip(
        &Header::Heartbeat(Heartbeat {
            applied: u64::MAX,
            clock_us: 1,
            complete_until_us: 0,
            difference_us: Some(-5),
        }),
        b"",
    );
    round_trip(
        &Header::Hello(Hello {
            protocol: PROTOCOL,
            cluster: "c",
            node: "n",
            incarnation: 9,
            nonce: 2,
            advertise: "127.0.0.1:7946",
            is_emitter: true,
        }),
        b"",
    );
    round_trip(&Header::Refused(Refusal { kind: RefusalKind::Stale { newer: 7 }, text: "why" }), b"");
    round_trip(&Header::Resume(Resume { epoch: 3, received: Some((1, 2)) }), b"");
}

#[test]
fn a_broadcast_header_is_small() {
    let header = BroadcastHeader { except: SmallVec::new(), socket: None, ..broadcast(["lobby"].into()) };
    assert!(encode(&Header::Broadcast(header), &[0; 128]).unwrap().len() <= 128 + 27);
}

#[test]
fn a_join_costs_the_peers_few_bytes() {
    let hour_us = 3_600_000_000;
    assert!(encode_rooms(RoomsPart::Update, hour_us, &[RoomKey(u64::MAX)], &[]).unwrap().len() <= 24);
}

#[test]
fn exceeding_a_limit_is_an_error() {
    let many: Names<'_> = std::iter::repeat_n("r", MAX_ROOMS + 1).collect();
    for header in
        [request(many.clone(), broadcast(SmallVec::new())), Header::Broadcast(broadcast(many.clone()))]
    {
        let wire = encode(&header, b"").unwrap();
        assert!(matches!(decode_header(&wire[LENGTH_BYTES..]), Err(FrameError::InvalidHeader(_))));
    }
    let error = header_size::measure(&broadcast(many), &[], &LIMITS).unwrap_err();
    assert_eq!(error, FrameError::Limit { field: "rooms", got: MAX_ROOMS + 1, limit: MAX_ROOMS });

    let error = frame_len(&((1u32 << 20) + 1).to_le_bytes(), &LIMITS).unwrap_err();
    assert_eq!(error, FrameError::TooLarge { got: (1 << 20) + 1, limit: 1 << 20 });

    let mut wire = b"before".to_vec();
    assert!(
        encode_header(&Header::Broadcast(broadcast(SmallVec::new())), u32::MAX as usize, &mut wire).is_err()
    );
    assert_eq!(&wire[..], b"before");

    let wire = encode(&Header::Start { first: MAX_FIRST + 1 }, b"").unwrap();
    assert!(decode_header(&wire[LENGTH_BYTES..]).is_err());
    let attached = BroadcastHeader { attachments: [u32::MAX, u32::MAX].into(), ..broadcast(SmallVec::new()) };
    let wire = encode(&Header::Broadcast(attached), b"abc").unwrap();
    assert!(matches!(decode_header(&wire[LENGTH_BYTES..]), Err(FrameError::Payload(_))));
}

#[test]
fn room_keys_round_trip() {
    let keys = [RoomKey(1), RoomKey(u64::MAX), RoomKey(3)];
    let wire = encode_rooms(RoomsPart::Update, 5, &keys[..2], &keys[2..]).unwrap();
    let (header, used) = decode_header(&wire[LENGTH_BYTES..]).unwrap();
    assert_eq!(header, Header::Rooms(RoomsHeader { part: RoomsPart::Update, since_us: 5, opened: 2 }));
    let payload = &wire[LENGTH_BYTES + used..];
    assert_eq!(decode_keys(2, payload), Ok((keys[..2].to_vec(), keys[2..].to_vec())));
    assert!(decode_keys(2, &payload[..9]).is_err() && decode_keys(2, &payload[..8]).is_err());
}

#[test]
fn a_frame_counts_once_for_the_budget() {
    let (budget, limits) = (Budget::new(2_500), FrameLimits { max_frame_bytes: 10_000, ..LIMITS });
    let header = Header::Broadcast(broadcast(["lobby"].into()));
    let small = Frame::new(&header, &Bytes::from_static(&[1; 100]), &limits, &budget).unwrap();
    let shared = small.clone();
    let one = budget.used();
    let large = Frame::new(&header, &vec![2; 9_000].into(), &limits, &budget).unwrap();
    assert!(budget.used() > budget.limit);

    let medium = Frame::new(&header, &vec![2; 3_000].into(), &limits, &budget).unwrap();
    let mut copy = Vec::new();
    medium.write_to(&mut copy, &mut Vec::new());
    assert_eq!([copy.len(), medium.copied()], [medium.len(); 2]);
    drop(medium);

    let (mut batch, mut out) = (Vec::with_capacity(32_768), Vec::new());
    for frame in [&small, &large, &shared] {
        frame.write_to(&mut batch, &mut out);
    }
    out.push(batch.into());
    assert_eq!(out.iter().map(Bytes::len).sum::<usize>(), 2 * small.len() + large.len());
    assert_eq!(out.len(), 3);
    assert!(
        Vec::from(out.swap_remove(0)).capacity() < 1_000,
        "a chunk queued for a slow peer has no spare capacity"
    );
    assert!(Frame::new(&header, &vec![2; 10_000].into(), &limits, &budget).is_err());
    drop((small, large));
    assert_eq!(budget.used(), one);

    let many: Vec<_> =
        (0..1_000).map(|_| Frame::new(&header, &vec![1; 100].into(), &limits, &budget).unwrap()).collect();
    let bytes = many.iter().map(Frame::len).sum::<usize>();
    assert!((bytes..bytes * 5 / 4).contains(&budget.used()), "{} for {bytes}", budget.used());
    drop((many, shared));
    assert!(budget.used() <= one, "only the block is left that the next frames go into");
    assert!(budget.take_peak() >= bytes);
    assert_eq!(budget.take_peak(), budget.used());
}

#[test]
fn medium_frames_share_blocks_and_waste_at_most_an_eighth_of_the_budget() {
    let budget = Budget::new(8 << 20);
    let idle = budget.used();
    let header = Header::Response { id: 1 };
    let payload = |number: usize| Bytes::from(vec![number as u8; 4_096]);
    let frames = (0..5_000).map(|number| Frame::new(&header, &payload(number), &LIMITS, &budget).unwrap());
    // A stalled peer needs one frame of ten.
    let backlog: Vec<_> = frames.enumerate().filter(|(number, _)| number % 10 == 0).collect();
    assert_eq!(backlog[0].1.copied(), 0);
    for (number, frame) in &backlog {
        assert_eq!(frame.to_bytes(), encode(&header, &payload(*number)).unwrap());
    }
    assert!(budget.used() <= backlog.len() * 4_300 + budget.limit / 8, "{}", budget.used());
    drop(backlog);
    assert_eq!(budget.used(), idle);
}

#[test]
fn links_share_the_small_frames_of_a_full_block() {
    let (budget, header) = (Budget::new(usize::MAX), Header::Response { id: 1 });
    let frame = |number: u8| Frame::new(&header, &vec![number; 1_000].into(), &LIMITS, &budget).unwrap();
    let (mut full, mut next) = (frame(0), frame(1));
    for number in 2.. {
        if !full.append(&next) {
            break;
        }
        next = frame(number);
    }
    let [one, other] = [(); 2].map(|()| {
        let (mut small, mut out) = (vec![1; 3], Vec::new());
        full.write_to(&mut small, &mut out);
        next.write_to(&mut small, &mut out);
        assert_eq!(
            (out.len(), small.len()),
            (2, next.len()),
            "what came before, and the block; a new block is copied"
        );
        out.pop().unwrap()
    });
    assert_eq!((full.copied(), next.copied()), (0, next.len()));
    assert_eq!(one.as_ptr(), other.as_ptr());
    assert_eq!(one, full.to_bytes());
    let payloads = one.chunks(next.len()).map(|frame| frame[frame.len() - 1]);
    assert!(payloads.eq(0..(full.len() / next.len()) as u8));
}

#[test]
fn any_bytes_are_decoded_or_rejected() {
    cases(256, |random| {
        let len = random.int_in_range(0..=2047)?;
        let bytes = random.bytes(len)?;
        let _ = decode_header(bytes);
        let _ = decode_body::<Vec<SocketRecord>>(bytes);
        Ok(())
    });
}

/// Covers headers up to every limit, because a frame that a peer cannot decode would block all later frames.
#[test]
fn every_encoded_header_can_be_decoded() {
    let text = "x".repeat(3 * LIMITS.max_room_bytes);
    cases(96, |random| {
        let is_full = random.ratio(1, 32)?;
        let longest = if is_full { 4 } else { *random.choose(&[24, 256, text.len()])? };
        let longest = random.int_in_range(0..=longest)?;
        let mut names = || {
            let count = if is_full { MAX_ROOMS } else { random.int_in_range(0..=1_100)? };
            Ok((0..count).map(|at| &text[..at % (longest + 1)]).collect::<Names<'_>>())
        };
        let (rooms, except, request_names) = (names()?, names()?, names()?);
        let attachments = random.int_in_range(0..=19_999)?;
        let len = random.int_in_range(0..=299)?;
        let payload = random.bytes(len)?;
        let to = BroadcastHeader {
            except,
            attachments: (0..attachments).map(|at| u32::from(at < payload.len())).collect(),
            ..broadcast(rooms)
        };
        let none = Names::new();
        for (header, names) in [
            (Header::Broadcast(to.clone()), &none),
            (request(request_names.clone(), to.clone()), &request_names),
        ] {
            round_trip(&header, payload);
            let length = header_size::measure(&to, names, &LIMITS).unwrap();
            let spare = length.bytes.checked_sub(encode(&header, b"").unwrap().len() - LENGTH_BYTES);
            assert!(spare.is_some_and(|spare| spare < 100), "{length:?}: {spare:?} more than there are");
        }
        Ok(())
    });
}
