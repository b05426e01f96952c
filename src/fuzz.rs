//! Fuzzing entry point for all decoders of network input. A decoder must not panic on any input, and must not use much more memory than
//! the input's size. `just fuzz` searches for new inputs, and the test below mutates real messages.

use std::net::SocketAddr;
use std::task::{Poll, Waker};

use bytes::Bytes;

use crate::base::ids::{Incarnation, NodeId};
use crate::engine::presence::room_index::RoomIndex;
use crate::engine::presence::room_watch;
use crate::peers::handshake::{self, ServerIdentity};
use crate::quic::tls::ClusterName;
use crate::quic::trunk::mux::{Mux, Side};
use crate::quic::wire::trunk::PIECE_BYTES;
use crate::quic::wire::{
    self, FrameLimits, Header, MemberRecord, RoomChange, RoomRecord, SocketRecord, WatchChange, decode_body,
    decode_header, decode_keys,
};

const LIMITS: FrameLimits = FrameLimits { max_frame_bytes: 16 * 1024, max_room_bytes: 64 };

/// The decoders for messages from authenticated servers and from Redis emitters.
const DECODERS: &[fn(&[u8])] = &[
    frame,
    hello,
    response,
    gossip,
    #[cfg(feature = "events")]
    replay,
    #[cfg(all(feature = "events", feature = "status"))]
    crate::ingress::redis::decode,
    trunk,
];

/// Runs a decoder. The first byte chooses which one.
pub fn run(bytes: &[u8]) {
    if let Some((first, rest)) = bytes.split_first() {
        DECODERS[usize::from(*first) % DECODERS.len()](rest);
    }
}

/// A frame, without its length prefix.
fn frame(bytes: &[u8]) {
    let _ = wire::frame_len(bytes, &LIMITS);
    let Ok((header, used)) = decode_header(bytes) else { return };
    let payload = Bytes::copy_from_slice(&bytes[used..]);
    let to = match &header {
        Header::Rooms(rooms) => {
            if let Ok((opened, closed)) = decode_keys(rooms.opened, &payload) {
                assert_eq!((opened.len() + closed.len()) * 8, payload.len());
            }
            return;
        }
        Header::Broadcast(header) => header,
        Header::Request(header) => &header.to,
        _ => return,
    };
    assert!(to.rooms.len() <= wire::MAX_ROOMS && to.except.len() <= wire::MAX_ROOMS);
    #[cfg(feature = "socketioxide")]
    crate::adapters::socketioxide::fuzz::delivery(to, &payload);
}

/// The first frame of a link.
fn hello(bytes: &[u8]) {
    let remote = SocketAddr::from(([10, 0, 0, 9], 7946));
    let (Ok(cluster), Ok(id)) = (ClusterName::new("fuzz"), NodeId::new("own")) else { return };
    let own = ServerIdentity {
        cluster,
        id,
        incarnation: Incarnation(7),
        advertise: remote,
        nonce: 1,
        is_emitter: false,
        domain: None,
    };
    if let Ok((identity, _)) = handshake::decode_hello(bytes, &own, remote) {
        assert!(identity.cluster == own.cluster && !identity.advertise.ip().is_unspecified());
    }
}

/// The response to each kind of request.
fn response(bytes: &[u8]) {
    let list = |len: usize| assert!(len <= bytes.len());
    let _ = decode_body::<Vec<SocketRecord>>(bytes).map(|records| list(records.len()));
    let _ = decode_body::<Vec<RoomRecord>>(bytes).map(|records| list(records.len()));
    let _ = decode_body::<Vec<MemberRecord>>(bytes).map(|records| list(records.len()));
    let _ = decode_body::<Vec<(MemberRecord, Option<u64>)>>(bytes).map(|records| list(records.len()));
    let _ = decode_body::<Vec<RoomChange>>(bytes).map(|changes| list(changes.len()));
    let _ = decode_body::<Vec<WatchChange<'_>>>(bytes).map(|changes| list(changes.len()));
    let _ = decode_body::<Vec<wire::keys::KeyMessage>>(bytes).map(|messages| list(messages.len()));
    let _ = wire::Acknowledged::decode(&Bytes::copy_from_slice(bytes));
    let _ = room_watch::apply(&mut RoomIndex::new(40), 1, bytes, &mut Vec::new());
    #[cfg(feature = "socketioxide")]
    crate::adapters::socketioxide::fuzz::acknowledgement(&Bytes::copy_from_slice(bytes));
}

/// Replay requests and responses, and a client's replay handshake.
#[cfg(feature = "events")]
fn replay(bytes: &[u8]) {
    crate::engine::replay::decode(bytes);
}

fn gossip(bytes: &[u8]) {
    let _ = crate::gossip::chitchat::transport::read(bytes, |_| true);
}

/// The records for either end of a trunk. The same bytes must also cross a trunk unchanged as the owner's data.
fn trunk(bytes: &[u8]) {
    let [mut dialer, mut owner] = [Side::Dialer, Side::Owner].map(Mux::new);
    let Ok(id) = dialer.open() else { return };
    for write in bytes.chunks(1000).chain(bytes.chunks(7)) {
        assert!(owner.receive(&mut dialer.take_output(usize::MAX)).is_ok());
        let _ = owner.write(id, write, Waker::noop());
        assert!(dialer.receive(&mut owner.take_output(usize::MAX)).is_ok());
        let mut read = Vec::new();
        let _ = dialer.read(id, &mut read, Waker::noop());
        assert_eq!(read, write);
    }
    // Distinct pieces, so that the trunk is congested and the input waits as a bulk transfer.
    let filler: Vec<u8> = (0..5).flat_map(|piece| [piece; PIECE_BYTES]).collect();
    let (mut written, mut read) = (Vec::new(), Vec::new());
    for write in filler.chunks(PIECE_BYTES).chain(bytes.chunks(1000)) {
        if let Poll::Ready(Ok(length)) = owner.write(id, write, Waker::noop()) {
            written.extend_from_slice(&write[..length]);
        }
    }
    while owner.has_output() {
        assert!(dialer.receive(&mut owner.take_output(1)).is_ok());
    }
    let _ = dialer.read(id, &mut read, Waker::noop());
    assert!(read == written);
    for mut end in [dialer, owner] {
        let _ = end.receive(&mut bytes.to_vec());
        let _ = end.write(id, bytes, Waker::noop());
        let _ = end.read(id, &mut Vec::new(), Waker::noop());
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::base::ids::InstanceId;
    use crate::quic::wire::{
        BroadcastHeader, Hello, LENGTH_BYTES, Op, PROTOCOL, PayloadKind, RequestHeader, encode_body,
        encode_header,
    };
    use crate::tests::cases;

    /// Real messages, each prefixed with the index of its decoder.
    fn messages() -> Vec<Vec<u8>> {
        let to = BroadcastHeader {
            ns: "/chat",
            kind: PayloadKind::SocketIoText,
            flags: 2,
            rooms: ["lobby", "hall"].into(),
            except: ["quiet"].into(),
            server: None,
            socket: Some("AA9AAAAAAAAAAAAB"),
            attachments: [1, 2].into(),
            trace: None,
        };
        let request = RequestHeader {
            id: 7,
            op: Op::Join,
            timeout_ms: 9,
            credit: 1,
            at_us: 3,
            names: ["room"].into(),
            to: to.clone(),
        };
        let hello = Hello {
            protocol: PROTOCOL,
            cluster: "fuzz",
            node: "n",
            incarnation: 9,
            nonce: 2,
            advertise: "127.0.0.1:7946",
            is_emitter: false,
        };
        let frame = |decoder: u8, header: &Header<'_>| {
            let mut bytes = Vec::new();
            encode_header(header, 5, &mut bytes).unwrap();
            [&[decoder], &bytes[LENGTH_BYTES..], b"[1]ab"].concat()
        };
        let records = vec![RoomRecord { room: "lobby".into(), members: 4 }; 3];
        let change = RoomChange { watch: 3, left: vec!["a".into()], ..RoomChange::default() };
        // The fields of a replay log entry: offset, stamp, rooms, except, sender, kind, attachments and payload.
        let payload = bytes::Bytes::from_static(b"[1]ab");
        let message = (
            InstanceId([7; 6]),
            5_u64,
            5_u64,
            &[1_u64, 2][..],
            &[3_u64][..],
            4_u64,
            PayloadKind::SocketIoText,
            &[2_u32][..],
            payload,
        );
        vec![
            frame(0, &Header::Broadcast(to)),
            frame(0, &Header::Request(request)),
            frame(1, &Header::Hello(hello)),
            [&[2], &encode_body(&records).unwrap()[..]].concat(),
            [&[2], &encode_body(&vec![change]).unwrap()[..]].concat(),
            // The fourth variant of a response part, with the message's age.
            [&[4], &encode_body(&vec![(3_u32, message, 9_u32)]).unwrap()[..]].concat(),
            b"\x05*3\r\n$7\r\nPUBLISH\r\n$12\r\nsocket.io#/#\r\n$4\r\n\x93\x01\x80\x80\r\n".to_vec(),
            // A gossip message without a digest.
            vec![3, 0x53, 0xb0, 0, 0, 0, 0, 4, 0, b't', b'e', b's', b't'],
            // The records of a trunk, from the owner and from the dialer.
            vec![6, 2, 3, 0x81, 1, b'2', 3, 0, 3, 3, 4, 2, 6, 0, 7, 0, 0],
            vec![6, 0, 1, 0, 2, b'h', b'i', 5, 0, 1, 6, 0, 7, 1, 0],
        ]
    }

    #[test]
    fn no_decoder_panics() {
        let messages = messages();
        assert_eq!(crate::engine::replay::decode(&messages[5][1..]), 1);
        cases(4_000, |random| {
            let mut bytes = random.choose(&messages)?.clone();
            for _ in 0..random.int_in_range(0..=5)? {
                let (index, byte) = (random.choose_index(bytes.len())?, random.arbitrary()?);
                match random.int_in_range(0..=2)? {
                    0 => bytes[index] = byte,
                    1 => bytes.insert(index, byte),
                    _ => bytes.truncate(index + 1),
                }
            }
            run(&bytes);
            Ok(())
        });
    }
}
