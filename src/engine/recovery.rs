//! Recovery offsets for the events that no Node.js adapter emits: those of Python, socketioxide, the native API, emitters and external publishers.
//!
//! When a client with connection state recovery moves between Node.js servers, their logs overlap. They recognize a message that both have
//! by its offset, so the sender has to assign it.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::router::Router;
use crate::base::ids::InstanceId;
use crate::quic::wire::flags::VOLATILE;
use crate::quic::wire::{BroadcastHeader, ENGINE_SENDER, RESERVED};

/// The number in an offset is the Unix time in milliseconds times this, plus a step below 1,024.
const NUMBERS_PER_MS: u64 = 36 * 36;

/// Assigns recovery offsets.
#[derive(Default)]
pub(crate) struct RecoveryOffsets {
    is_needed: AtomicBool,
    lanes: Mutex<Lanes>,
}

/// Receivers expect the offsets of a sender in ascending order. So concurrent emits use different lanes, each with its own sender id.
#[derive(Default)]
struct Lanes {
    idle: Vec<Lane>,
    /// At most the number of threads that have emitted at the same time.
    count: usize,
}

struct Lane {
    /// The part of an offset after its number.
    sender: String,
    /// The Unix time in the last offset.
    last_us: u64,
}

impl RecoveryOffsets {
    /// Sets whether any server may have connection state recovery. A cluster of Rust servers does not pay for offsets.
    pub(crate) fn set_needed(&self, is_needed: bool) {
        self.is_needed.store(is_needed, Ordering::Relaxed);
    }

    /// Calls `publish` with `header` and an offset among its excepted rooms. A message that would then exceed a limit gets no offset.
    pub(crate) fn attach<T>(
        &self,
        router: &Router,
        header: &BroadcastHeader<'_>,
        payload_len: usize,
        publish: impl FnOnce(&BroadcastHeader<'_>) -> T,
    ) -> T {
        if !self.is_needed.load(Ordering::Relaxed) || header.flags & VOLATILE != 0 {
            return publish(header);
        }
        let mut lane = self.lanes.lock().take(router);
        let offset = lane.next_offset(router.incarnation.0.saturating_add(router.clock.now_us()));
        let marked = BroadcastHeader {
            rooms: header.rooms.iter().copied().collect(),
            except: header.except.iter().copied().chain([offset.as_str()]).collect(),
            attachments: header.attachments.clone(),
            ns: header.ns,
            kind: header.kind,
            flags: header.flags,
            server: header.server,
            socket: header.socket,
            trace: header.trace,
        };
        let fits = router.check(&marked, &[], payload_len).is_ok();
        let published = if fits { publish(&marked) } else { publish(header) };
        self.lanes.lock().idle.push(lane);
        published
    }
}

impl Lanes {
    fn take(&mut self, router: &Router) -> Lane {
        self.idle.pop().unwrap_or_else(|| {
            self.count += 1;
            let InstanceId(bytes) = InstanceId::new(&router.id, router.incarnation);
            let instance = bytes.into_iter().fold(0, |number, byte| number << 8 | u64::from(byte));
            Lane { sender: format!("{ENGINE_SENDER}{instance:x}-{}", self.count), last_us: 0 }
        })
    }
}

impl Lane {
    fn next_offset(&mut self, now_us: u64) -> String {
        self.last_us = now_us.max(self.last_us + 1);
        let number = self.last_us / 1000 * NUMBERS_PER_MS + self.last_us % 1000;
        let digits = (0..=number.ilog(36))
            .rev()
            .filter_map(|place| char::from_digit((number / 36_u64.pow(place) % 36) as u32, 36));
        [RESERVED].into_iter().chain(digits).chain(self.sender.chars()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::wire::recorded::Recording;

    #[test]
    fn offsets_match_the_released_bytes() {
        let mut recording = Recording::of("recovery offset");
        let mut lane = Lane { sender: format!("{ENGINE_SENDER}f6b8ef07ef79-1"), last_us: 0 };
        for name in ["first", "in the same microsecond"] {
            recording.check_bytes(name, lane.next_offset(1_797_000_000_000_999));
        }
    }
}
