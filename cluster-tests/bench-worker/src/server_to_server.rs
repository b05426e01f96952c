//! One process that emits and one that receives, with the same loop for every system.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, timeout};

use crate::measure::{from_due, quantile};
use crate::message::{BACK, Message, PROBE, STREAM};
use crate::wires::{self, Place, Sink, Wire};
use crate::{DEADLINE, Outcome, print};

/// Maximum bytes in flight; no system drops messages below this.
const WINDOW_BYTES: usize = 4 << 20;
/// The maximum batch size, for systems that support batching.
const BATCH: u64 = 100;
/// Messages per second during the round-trip measurement.
const RATE: u64 = 1000;

pub(crate) async fn run(role: &str, system: &str, address: SocketAddr, plan: &[&str]) -> Outcome<()> {
    let job = match plan {
        [bytes, seconds] if role == "emit" => Some((bytes.parse()?, seconds.parse()?)),
        [] => None,
        _ => return Err("an emitter needs the bytes of a message and the seconds to measure".into()),
    };
    if ["redis", "nats"].contains(&system) {
        timeout(DEADLINE, broker(address)).await.map_err(|_| "the broker does not listen")?;
    }
    match system {
        "quinn" => play::<wires::quic::Quic>(address, job).await,
        "roomcast" => play::<wires::roomcast::Roomcast>(address, job).await,
        #[cfg(feature = "redis")]
        "redis" => play::<wires::redis::Redis>(address, job).await,
        #[cfg(feature = "nats")]
        "nats" => play::<wires::nats::Nats>(address, job).await,
        _ => Err("the worker was built without this system".into()),
    }
}

/// Waits until the broker listens. The benchmark cannot check that from outside the network namespace.
async fn broker(address: SocketAddr) {
    while TcpStream::connect(address).await.is_err() {
        sleep(Duration::from_millis(10)).await;
    }
}

async fn play<W: Wire>(address: SocketAddr, job: Option<(usize, f64)>) -> Outcome<()> {
    let Some((bytes, seconds)) = job else { return receive::<W>(address).await };
    let back = Arc::new(Back::default());
    let sink = Arc::clone(&back);
    let wire = W::open(Place { address, emits: true }, Arc::new(move |message| sink.take(message))).await?;
    let mut emitter = Emitter { wire, back, bytes, sent: 0 };
    emitter.find_receiver().await?;
    // Unmeasured warm-up for windows, caches and path estimates.
    emitter.stream(seconds / 4.0).await?;
    print("messages/s", emitter.stream(seconds).await?);
    // Lets the servers and the OS settle after full load.
    sleep(Duration::from_secs_f64(seconds / 2.0)).await;
    let took = emitter.round_trips(seconds).await?;
    print("median round trip (µs)", quantile(&took, 0.5));
    print("99th percentile (µs)", quantile(&took, 0.99));
    Ok(())
}

/// Echoes messages that request it, and checks that a stream has no gaps or reordering.
async fn receive<W: Wire>(address: SocketAddr) -> Outcome<()> {
    let (back, mut asked) = mpsc::unbounded_channel();
    let next = Mutex::new(0);
    let sink: Sink = Arc::new(move |message: Message| {
        if message.is(STREAM) {
            let mut next = next.lock().unwrap_or_else(PoisonError::into_inner);
            if message.number() != *next {
                eprintln!("message {} came instead of {next}", message.number());
                std::process::exit(1);
            }
            *next += 1;
        }
        if message.is(BACK) {
            // It fails when this process ends.
            let _ = back.send(message);
        }
    });
    let mut wire = W::open(Place { address, emits: false }, sink).await?;
    while let Some(message) = asked.recv().await {
        wire.send_now(message).await?;
    }
    Ok(())
}

/// The echoes that the emitter has received.
#[derive(Default)]
struct Back {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// A probe was echoed.
    found: bool,
    /// Stream messages that the receiver has confirmed.
    arrived: u64,
    /// When the first round trip was due, the nanoseconds from then until each echo, and the number still outstanding.
    begun: Option<Instant>,
    took: Vec<u64>,
    missing: usize,
}

impl Back {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take(&self, message: Message) {
        let mut state = self.state();
        if message.is(PROBE) {
            state.found = true;
        } else if message.is(STREAM) {
            // With Redis, each echo is sent by its own task, so echoes can overtake each other.
            state.arrived = state.arrived.max(message.number() + 1);
        } else if let Some(begun) = state.begun {
            state.took[message.number() as usize] = begun.elapsed().as_nanos() as u64;
            state.missing -= 1;
            if state.missing > 0 {
                return;
            }
        }
        self.changed.notify_one();
    }

    async fn until(&self, what: &str, holds: impl Fn(&State) -> bool) -> Outcome<()> {
        let wait = async {
            while !holds(&self.state()) {
                self.changed.notified().await;
            }
        };
        timeout(DEADLINE, wait).await.map_err(|_| format!("not within {DEADLINE:?}: {what}").into())
    }
}

struct Emitter<W> {
    wire: W,
    back: Arc<Back>,
    /// Message size, in bytes.
    bytes: usize,
    /// Messages of the stream so far.
    sent: u64,
}

impl<W: Wire> Emitter<W> {
    async fn find_receiver(&mut self) -> Outcome<()> {
        let begun = Instant::now();
        while !self.back.state().found {
            if begun.elapsed() > DEADLINE {
                return Err("no receiver was found".into());
            }
            self.wire.send_now(Message { word: BACK | PROBE, bytes: self.bytes }).await?;
            sleep(Duration::from_millis(20)).await;
        }
        // By now late probes have arrived, and roomcast knows the receiver's rooms.
        sleep(Duration::from_millis(500)).await;
        Ok(())
    }

    /// Maximum throughput in messages per second, measured until the last message has arrived.
    async fn stream(&mut self, seconds: f64) -> Outcome<f64> {
        let window = (WINDOW_BYTES / self.bytes).clamp(8, 1 << 15) as u64;
        // The receiver reports its progress eight times per window.
        let part = window / 8;
        let size = part.min(BATCH);
        let (first, begun) = (self.sent, Instant::now());
        let (mut batch, mut last) = (Vec::new(), false);
        while !last {
            last = begun.elapsed().as_secs_f64() >= seconds;
            let end = self.sent + size;
            let asks = last || end % part < size;
            batch.extend((self.sent..end).map(|number| {
                let back = if asks && number + 1 == end { BACK } else { 0 };
                Message { word: number | STREAM | back, bytes: self.bytes }
            }));
            self.wire.send(&batch).await?;
            batch.clear();
            self.sent = end;
            self.back.until("a stream arrives", |state| state.arrived + window >= end).await?;
        }
        let sent = self.sent;
        self.back.until("the end of a stream arrives", |state| state.arrived == sent).await?;
        Ok((sent - first) as f64 / begun.elapsed().as_secs_f64())
    }

    /// Sends each message on schedule, without waiting for earlier echoes (open loop). Returns the sorted round-trip times, in
    /// microseconds.
    async fn round_trips(&mut self, seconds: f64) -> Outcome<Vec<f64>> {
        let count = (RATE as f64 * seconds) as usize;
        let interval = Duration::from_secs(1) / RATE as u32;
        let begun = Instant::now() + interval;
        {
            let mut state = self.back.state();
            (state.begun, state.took, state.missing) = (Some(begun), vec![0; count], count);
        }
        for number in 0..count {
            pause(begun + interval * number as u32);
            self.wire.send_now(Message { word: number as u64 | BACK, bytes: self.bytes }).await?;
        }
        self.back.until("all messages come back", |state| state.missing == 0).await?;
        Ok(from_due(&self.back.state().took, interval.as_nanos() as u64))
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "timers of tokio have steps of a millisecond; spinning would take a core"
)]
fn pause(until: Instant) {
    std::thread::sleep(until.saturating_duration_since(Instant::now()));
}
