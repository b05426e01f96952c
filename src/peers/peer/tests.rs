//! Tests of a retired peer that returns, and helpers that let other tests use peers without a network.

use bytes::Bytes;

use super::*;
use crate::quic::wire::{BroadcastHeader, Budget, FrameLimits, Header};

impl Peer {
    /// Behaves as if there was a link, for tests without a network.
    pub(crate) fn pretend_link(&self) {
        self.note(Evidence::LinkUp);
        self.state.store(LinkState::Up as u8, Ordering::Release);
    }

    /// Behaves as if the peer had announced the extensions of this version.
    pub(crate) fn pretend_handshake(&self) {
        let own = crate::quic::wire::extensions::encode(false, None);
        self.extensions.set(crate::quic::wire::extensions::decode(&own).unwrap()).unwrap();
    }
}

#[test]
fn a_retired_peer_resumes_with_its_sequence_numbers_and_counters() {
    let new = |epoch| {
        let (id, addr) = (NodeId::new("b").unwrap(), "127.0.0.1:1".parse().unwrap());
        Peer::new(id, Incarnation(1), PeerSlot(0), addr, epoch)
    };
    let budget = Budget::new(usize::MAX);
    let limits = FrameLimits { max_frame_bytes: usize::MAX, max_room_bytes: usize::MAX };
    let frame = || {
        Frame::new(&Header::Broadcast(BroadcastHeader::default()), &Bytes::new(), &limits, &budget).unwrap()
    };
    let before = new(1);
    before.push(frame(), 0, None, || 0).unwrap();
    count(&before.counters.lost_sent, before.close().frames);

    let mut memory = before.take_retired_state().unwrap();
    assert!(before.take_retired_state().is_none());
    assert_eq!(memory.miss(5, false), Gap { numbers: 2..7, frames: 5, messages: 5 });
    let after = new(2).with_retired_state(memory);
    assert_eq!(after.push(frame(), 0, None, || 0), Ok(Seq(7)));
    assert_eq!(after.counters.lost_sent.load(Ordering::Relaxed), 1);

    // The peer has forgotten this server, so the gap that it receives covers all six lost frames.
    assert_eq!(after.resume(&Resume { epoch: 9, received: None }), Seq(1));
    let mut frames = Vec::new();
    let first = after.take(WriteLimits::NONE, || 0, &mut frames);
    assert_eq!(first.start, Some((Seq(7), Gap { numbers: 1..7, frames: 0, messages: 6 })));
    let next = after.take(WriteLimits::NONE, || 0, &mut frames);
    assert_eq!((next.start, frames.len()), (None, 1));
}
