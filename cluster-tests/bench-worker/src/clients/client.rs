//! A minimal Socket.IO client for the benchmark.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

use super::packets::Packets;
use crate::Outcome;

/// The prefix of a delivered message: the event name. The round, the sequence number and padding follow.
const SAID: &str = r#""said",""#;
/// Every client requests replay. On servers with replay enabled, an offset precedes each event.
pub(crate) const CONNECT_WITH_REPLAY: &str = r#"40{"roomcast":{"v":2,"was":[],"tickets":[],"groups":[]}}"#;
/// Hexadecimal digits of a round and of a number.
const DIGITS: usize = 8;

/// The deliveries to all clients.
#[derive(Default)]
pub(super) struct Counted {
    /// Deliveries from another round are late and not counted.
    round: AtomicU64,
    count: AtomicU64,
    /// The delivery count at which the waiter is notified.
    wanted: AtomicU64,
    enough: Notify,
    /// The scheduled send time of each message in this round, by sequence number.
    due: Mutex<Vec<Instant>>,
    /// The latency of each delivery, in microseconds.
    late: Mutex<Vec<f64>>,
}

impl Counted {
    /// Starts a new round.
    pub(super) fn begin(&self) {
        self.due.lock().unwrap_or_else(PoisonError::into_inner).clear();
        self.late.lock().unwrap_or_else(PoisonError::into_inner).clear();
        self.round.fetch_add(1, Ordering::SeqCst);
        self.count.store(0, Ordering::SeqCst);
    }

    pub(super) fn count(&self) -> u64 {
        self.count.load(Ordering::SeqCst)
    }

    /// Records the scheduled send time of the next message, and returns its sequence number.
    pub(super) fn expect(&self, due: Instant) -> u64 {
        let mut times = self.due.lock().unwrap_or_else(PoisonError::into_inner);
        times.push(due);
        times.len() as u64 - 1
    }

    /// The sorted latencies of this round, in microseconds.
    pub(super) fn latencies(&self) -> Vec<f64> {
        let mut late = self.late.lock().unwrap_or_else(PoisonError::into_inner).clone();
        late.sort_by(f64::total_cmp);
        late
    }

    /// Waits for this many deliveries.
    pub(super) async fn reach(&self, count: u64) {
        self.wanted.store(count, Ordering::SeqCst);
        while self.count() < count {
            self.enough.notified().await;
        }
    }

    fn take(&self, round: u64, number: u64) {
        if round != self.round.load(Ordering::SeqCst) {
            return;
        }
        let due = self.due.lock().unwrap_or_else(PoisonError::into_inner).get(number as usize).copied();
        if let Some(due) = due {
            self.late.lock().unwrap_or_else(PoisonError::into_inner).push(due.elapsed().as_secs_f64() * 1e6);
        }
        if self.count.fetch_add(1, Ordering::SeqCst) + 1 >= self.wanted.load(Ordering::SeqCst) {
            self.enough.notify_one();
        }
    }
}

/// A client in its room. Disconnects on drop.
pub(super) struct Client {
    say: mpsc::UnboundedSender<String>,
    counted: Arc<Counted>,
}

impl Client {
    /// Connects to Socket.IO, and joins the room.
    pub(super) async fn join(mut packets: Packets, room: &str, counted: &Arc<Counted>) -> Outcome<Self> {
        packets.to.send(CONNECT_WITH_REPLAY.to_owned())?;
        expect(&mut packets, r#"42["ready""#).await?;
        packets.to.send(format!(r#"420["join","{room}"]"#))?;
        expect(&mut packets, "430").await?;
        let Packets { to, mut from } = packets;
        let taking = Arc::clone(counted);
        tokio::spawn(async move {
            while let Some(packet) = from.recv().await {
                if let Some((round, number)) = read(&packet) {
                    taking.take(round, number);
                }
            }
        });
        Ok(Self { say: to, counted: Arc::clone(counted) })
    }

    /// Sends a sequence number to a room, padded to the given size. The server emits it `count` times.
    pub(super) fn say(&self, room: &str, number: u64, bytes: usize, count: u64) -> Outcome<()> {
        let round = self.counted.round.load(Ordering::SeqCst);
        let text = format!("{round:0DIGITS$x}{number:0DIGITS$x}");
        let filler = "a".repeat(bytes.saturating_sub(text.len()));
        let packet = match count {
            1 => format!(r#"42["say","{room}","{text}{filler}"]"#),
            _ => format!(r#"42["repeat","{room}","{text}{filler}",{count}]"#),
        };
        self.say.send(packet).map_err(|_| "a client was disconnected".into())
    }
}

/// Skips packets until one has this prefix.
async fn expect(packets: &mut Packets, begin: &str) -> Outcome<()> {
    while let Some(packet) = packets.from.recv().await {
        if packet.starts_with(begin) {
            return Ok(());
        }
        if packet.starts_with("44") {
            return Err(format!("a client was not connected: {packet}").into());
        }
    }
    Err("a server disconnected a client".into())
}

/// Parses the round and the sequence number of a message.
fn read(packet: &str) -> Option<(u64, u64)> {
    let event = packet.strip_prefix("42[")?;
    let event = event.strip_prefix(r#""~rc","#).map_or(Some(event), |rest| Some(rest.split_once(',')?.1))?;
    let text = event.strip_prefix(SAID)?;
    let number = |from: usize| u64::from_str_radix(text.get(from..from + DIGITS)?, 16).ok();
    Some((number(0)?, number(DIGITS)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_said_is_read_and_other_packets_are_not() {
        assert_eq!(read(r#"42["said","0000000a000000ffaaaa"]"#), Some((10, 255)));
        assert_eq!(read(r#"42["~rc","AAAAAAAA.1","said","0000000a000000ff"]"#), Some((10, 255)));
        for other in ["", "2", r#"42["said"]"#, r#"42["said","0000000a"]"#, r#"42["say","0000000a000000ff"]"#]
        {
            assert_eq!(read(other), None);
        }
    }

    #[test]
    fn what_is_late_from_another_round_does_not_count() {
        let counted = Counted::default();
        counted.begin();
        counted.take(1, 0);
        counted.begin();
        counted.expect(Instant::now());
        counted.take(1, 1);
        counted.take(2, 0);
        assert_eq!((counted.count(), counted.latencies().len()), (1, 1));
    }
}
