//! Random operations on an outbox, an inbox and the link between them: the link breaks, the peer restarts, frames expire. No frame arrives
//! twice or out of order. Every frame arrives, is still in the queue, or is counted as lost by both servers.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use arbtest::arbitrary::{Result, Unstructured};
use bytes::Bytes;

use super::{Gap, Next, Outbox};
use crate::base::ids::Seq;
use crate::peers::inbox::Inbox;
use crate::quic::wire::{
    BroadcastHeader, Budget, Frame, FrameLimits, Header, Op as Operation, RequestHeader,
};
use crate::tests::cases;

const EPOCH: u64 = 7;
const LIMITS: FrameLimits = FrameLimits { max_frame_bytes: usize::MAX, max_room_bytes: usize::MAX };

#[derive(Debug, Clone)]
enum Op {
    /// A message, or a response, which does not count as a loss.
    Push {
        message: bool,
    },
    Take(usize),
    Deliver(usize),
    Ack,
    Down,
    /// A link comes up. If it is not `started`, it breaks before the peer gets the first number.
    Up {
        started: bool,
    },
    /// The peer forgets this server. Its link breaks.
    Forget,
    Wait(u64),
    Expire(u64),
    DropOldest(usize),
    /// The peer rejects a frame.
    Reject,
    /// Messages are lost before they are queued.
    Miss(u64),
    /// The peer is retired, and will return.
    Retire,
}

/// Operations that make the counts of lost frames less exact.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trouble {
    None,
    Retires,
    Forgets,
}

fn random_ops(random: &mut Unstructured<'_>, trouble: Trouble) -> Result<Vec<Op>> {
    let len = random.int_in_range(1..=249)?;
    let op = |_| {
        Ok(match random.int_in_range(0..=25)? {
            0..8 => Op::Push { message: random.ratio(4, 5)? },
            8..11 => Op::Take(random.int_in_range(1..=8)?),
            11..14 => Op::Deliver(random.int_in_range(0..=19)?),
            14..16 => Op::Ack,
            16 => Op::Down,
            17..20 => Op::Up { started: random.ratio(4, 5)? },
            20 if trouble == Trouble::Forgets => Op::Forget,
            20 if trouble == Trouble::Retires => Op::Retire,
            20 => Op::Push { message: true },
            21 => Op::Wait(random.int_in_range(0..=59)?),
            22 => Op::Expire(random.int_in_range(0..=59)?),
            23 => Op::DropOldest(random.int_in_range(1..=3)?),
            24 => Op::Miss(random.int_in_range(0..=3)?),
            _ => Op::Reject,
        })
    };
    (0..len).map(op).collect()
}

#[derive(Debug)]
enum Item {
    /// The next frame has this sequence number, and this many messages before it are missing.
    Start(Seq, u64),
    Frame(u64),
}

struct Model {
    outbox: Outbox,
    inbox: Inbox,
    peer_epoch: u64,
    now_ms: u64,
    /// The items on the link that the peer has not read. None without a link.
    wire: Option<VecDeque<Item>>,
    arrived: Vec<u64>,
    pushed: u64,
    /// The sequence numbers of frames that are not messages.
    non_messages: BTreeSet<u64>,
    /// Messages that were counted as lost by the sender and by the receiver.
    lost: u64,
    gap: u64,
}

impl Model {
    fn lose(&mut self, gap: &Gap) {
        assert!(gap.frames <= gap.numbers.clone().count() as u64);
        self.lost += gap.frames;
    }

    fn step(&mut self, op: &Op, budget: &Arc<Budget>) {
        match *op {
            Op::Push { message } => {
                self.now_ms += 1;
                self.pushed += 1;
                // The payload is large, so that the frame has a block of its own, which is freed with it.
                let header = if message {
                    Header::Broadcast(BroadcastHeader::default())
                } else {
                    Header::Response { id: 1 }
                };
                if !message {
                    self.non_messages.insert(self.pushed);
                }
                let payload = Bytes::from_static(&[0; 4096]);
                let frame = Frame::new(&header, &payload, &LIMITS, budget).unwrap();
                assert_eq!(self.outbox.push(frame, self.pushed, None, || self.now_ms), Seq(self.pushed));
            }
            Op::Take(count) => {
                for _ in 0..count {
                    let Some(wire) = &mut self.wire else { return };
                    match self.outbox.take() {
                        Some(Next::Frame(_)) => wire.push_back(Item::Frame(self.outbox.sent.0)),
                        Some(Next::Start(first, gap)) => {
                            wire.push_back(Item::Start(first, gap.messages));
                            self.lose(&gap);
                        }
                        None => return,
                    }
                }
            }
            Op::Deliver(count) => self.deliver(count),
            Op::Ack if self.wire.is_some() => _ = self.outbox.ack(self.inbox.received),
            Op::Ack => {}
            Op::Down => self.down(),
            Op::Up { started } => {
                self.down();
                let (first, _) = self.outbox.resume(&self.inbox.resume(self.peer_epoch));
                self.wire = Some(VecDeque::new());
                if started {
                    self.gap += self.inbox.start(EPOCH, first);
                } else {
                    self.down();
                }
            }
            Op::Forget => {
                self.down();
                self.inbox = Inbox::default();
                self.peer_epoch += 1;
            }
            Op::Wait(time) => self.now_ms += time,
            Op::Expire(window) => {
                let held = self.outbox.len();
                let gap = self.outbox.expire(self.now_ms, window);
                assert!(self.wire.is_none() || held == self.outbox.len(), "expired while linked");
                self.lose(&gap);
            }
            Op::DropOldest(count) => {
                for _ in 0..count {
                    let gap = self.outbox.drop_oldest().unwrap_or_default();
                    self.lose(&gap);
                }
            }
            Op::Reject => {
                self.outbox.reject();
                self.down();
            }
            Op::Miss(frames) => {
                self.pushed += frames;
                let gap = self.outbox.miss(frames, self.now_ms);
                assert_eq!((gap.frames, self.outbox.last), (frames, Seq(self.pushed)));
                self.lose(&gap);
            }
            Op::Retire => {
                self.down();
                let gap = self.outbox.clear();
                self.lose(&gap);
                assert_eq!((self.outbox.len(), self.outbox.has_unsent()), (0, false));
            }
        }
        let bytes: usize =
            self.outbox.frames.iter().filter_map(|queued| Some(queued.frame.as_ref()?.len())).sum();
        assert_eq!(self.outbox.bytes, bytes);
        assert!(self.arrived.is_sorted_by(|a, b| a < b), "{:?}", self.arrived);
    }

    fn down(&mut self) {
        self.wire = None;
        self.outbox.link_ended(self.now_ms);
    }

    fn deliver(&mut self, count: usize) {
        let Some(wire) = &mut self.wire else { return };
        for item in wire.drain(..count.min(wire.len())) {
            match item {
                Item::Start(first, messages) => {
                    self.gap += messages.min(self.inbox.jump(first).expect("a step forward"));
                }
                Item::Frame(number) => {
                    assert!(self.inbox.accept());
                    assert_eq!(self.inbox.received, Seq(number), "both count alike");
                    self.arrived.push(number);
                }
            }
        }
    }
}

fn run(ops: &[Op], trouble: Trouble) {
    let budget = Budget::new(usize::MAX);
    let empty = budget.used();
    let mut model = Model {
        outbox: Outbox::new(EPOCH),
        inbox: Inbox::default(),
        peer_epoch: 1,
        now_ms: 0,
        wire: None,
        arrived: Vec::new(),
        pushed: 0,
        non_messages: BTreeSet::new(),
        lost: 0,
        gap: 0,
    };
    let last = [Op::Up { started: true }, Op::Take(usize::MAX), Op::Deliver(usize::MAX), Op::Ack];
    ops.iter().chain(&last).for_each(|op| model.step(op, &budget));
    let Model { outbox, arrived, pushed, non_messages, lost, gap, .. } = &model;
    assert_eq!((outbox.bytes, outbox.len(), outbox.acked), (0, 0, Seq(*pushed)), "all is settled");
    assert_eq!(budget.used(), empty);
    let arrived = arrived.iter().filter(|number| !non_messages.contains(number)).count() as u64;
    let pushed = &(pushed - non_messages.len() as u64);
    let is_exact = [arrived + lost == *pushed, arrived + gap == *pushed];
    let is_right = match trouble {
        Trouble::None => is_exact == [true, true],
        // Frames that were sent but not acknowledged are counted as lost, and may have arrived.
        Trouble::Retires => arrived + lost >= *pushed && is_exact[1],
        Trouble::Forgets => arrived + lost.min(gap) >= *pushed,
    };
    assert!(
        is_right,
        "of {pushed}, {arrived} arrived, the sender lost {lost}, and the receiver counted {gap}"
    );
}

fn message(rooms: &[&'static str], except: &[&'static str], bytes: usize, budget: &Budget) -> Frame {
    let header = BroadcastHeader { rooms: rooms.into(), except: except.into(), ..BroadcastHeader::default() };
    Frame::new(&Header::Broadcast(header), &Bytes::from(vec![0; bytes]), &LIMITS, budget).unwrap()
}

#[test]
fn only_messages_count_as_lost() {
    let budget = Budget::new(usize::MAX);
    let mut outbox = Outbox::new(EPOCH);
    let request = |op, name| {
        let (names, to) = ([name].into(), BroadcastHeader::default());
        Header::Request(RequestHeader { id: 0, op, timeout_ms: 0, credit: 0, at_us: 0, names, to })
    };
    let of_users = [request(Operation::ServerEvent, "vote"), request(Operation::Disconnect, "")];
    let of_servers = [request(Operation::ServerEvent, "\0session"), request(Operation::WatchClients, "")];
    for header in
        of_users.iter().chain(&of_servers).chain(&[Header::Response { id: 1 }, Header::Cancel { id: 1 }])
    {
        outbox.push(Frame::new(header, &Bytes::new(), &LIMITS, &budget).unwrap(), 0, None, || 0);
    }
    assert_eq!(outbox.clear(), Gap { numbers: 1..7, frames: 2, messages: 2 });
    outbox.skip();
    assert_eq!(outbox.miss(0, 0), Gap::default());
    let _ = outbox.resume(&Inbox::default().resume(1));
    outbox.push(message(&[], &[], 0, &budget), 0, None, || 0);
    let Some(Next::Start(_, gap)) = outbox.take() else { panic!("the peer has to notice the gap") };
    assert_eq!(gap, Gap { numbers: 1..8, frames: 0, messages: 2 });
}

#[test]
fn a_lost_backfill_request_is_no_lost_message_but_the_report_of_an_emitter_is() {
    let budget = Budget::new(usize::MAX);
    let lost = |name, timeout_ms| {
        let (op, names, to) = (Operation::ServerEvent, [name].into(), BroadcastHeader::default());
        let header = Header::Request(RequestHeader { id: 1, op, timeout_ms, credit: 0, at_us: 0, names, to });
        let mut outbox = Outbox::new(EPOCH);
        outbox.push(Frame::new(&header, &Bytes::new(), &LIMITS, &budget).unwrap(), 0, None, || 0);
        outbox.clear().frames
    };
    assert_eq!([lost("\x01replay", 15_000), lost("\x01missed", 15_000)], [0, 0]);
    assert_eq!([lost("\x01replay", 0), lost("vote", 15_000)], [1, 1]);
}

/// A server has died, and its clients are on other servers one second later.
#[test]
fn clients_of_a_dead_server_miss_only_messages_before_their_reconnect() {
    let budget = Budget::new(usize::MAX);
    let lost = |is_idle, except: &'static [&'static str]| {
        let mut outbox = Outbox { is_idle, recovers: true, ..Outbox::new(EPOCH) };
        for at_ms in [0, 500, 1_000, 1_500, 9_000] {
            outbox.push(message(&[], except, 0, &budget), 0, None, || at_ms);
        }
        outbox.push(message(&["room"], except, 0, &budget), 0, Some(900), || 9_000);
        outbox.ended(1_000);
        outbox.push(message(&[], except, 0, &budget), 0, None, || 10_000);
        let lost = outbox.expire(9_500, 1_000).frames + outbox.clear().frames;
        // The server was only partitioned, and knows whether it had clients.
        let _ = outbox.resume(&Inbox::default().resume(1));
        outbox.push(message(&[], except, 0, &budget), 0, None, || 20_000);
        let Some(Next::Start(_, gap)) = outbox.take() else { panic!("the peer has to notice the gap") };
        assert_eq!((gap.messages, lost + gap.frames), (7, if is_idle { 1 } else { 7 }));
        lost
    };
    assert_eq!(lost(false, &["other"]), 3);
    assert_eq!(lost(false, &["\0offset"]), 0, "with connection state recovery, they get it elsewhere");
    assert_eq!(lost(true, &[]), 0, "it had no clients");
}

#[test]
fn a_frame_that_is_rejected_twice_is_evicted() {
    let budget = Budget::new(usize::MAX);
    let mut outbox = Outbox::new(EPOCH);
    for _ in 1..=3 {
        outbox.push(message(&[], &[], 0, &budget), 0, None, || 0);
    }
    let mut inbox = Inbox::default();
    // The peer applies the first frame and cannot read the second one.
    for (applies, lost) in [(1, 0), (0, 0), (1, 1), (0, 0)] {
        let (first, rejected) = outbox.resume(&inbox.resume(1));
        inbox.start(EPOCH, first);
        assert_eq!(rejected.is_some(), lost > 0);
        let mut reported = 0;
        while let Some(next) = outbox.take() {
            if let Next::Start(first, gap) = next {
                assert_eq!(inbox.jump(first), Some(gap.frames));
                reported += gap.frames;
            }
        }
        assert_eq!(reported, lost);
        (0..applies).for_each(|_| assert!(inbox.accept()));
        outbox.reject();
        outbox.link_ended(0);
    }
    assert_eq!((outbox.len(), inbox.received), (0, Seq(3)), "the frame behind it has arrived");
}

#[test]
fn late_frames_come_before_newer_ones_only() {
    let budget = Budget::new(usize::MAX);
    let frame = |id| Frame::new(&Header::Response { id }, &Bytes::new(), &LIMITS, &budget).unwrap();
    let mut outbox = Outbox::new(EPOCH);
    let newest = u64::from(u32::MAX) + 7;
    outbox.push(frame(1), newest, None, || 0);
    assert_eq!((outbox.first_after(newest - 9), outbox.first_after(newest)), (Some(Seq(1)), None));
    let _ = outbox.resume(&Inbox::default().resume(1));
    while outbox.take().is_some() {}
    outbox.ack(Seq(1));
    assert_eq!(outbox.len(), 0);
    // Two late frames one after the other.
    assert_eq!(outbox.first_after(newest - 9), None);
    outbox.push(frame(2), newest - 9, None, || 0);
    assert_eq!(outbox.first_after(newest - 8), None);
}

#[test]
fn every_frame_arrives_once_in_order_or_is_counted() {
    cases(256, |random| {
        run(&random_ops(random, Trouble::None)?, Trouble::None);
        Ok(())
    });
}

#[test]
fn a_retired_peer_counts_its_losses_exactly() {
    cases(256, |random| {
        run(&random_ops(random, Trouble::Retires)?, Trouble::Retires);
        Ok(())
    });
}

#[test]
fn nothing_arrives_twice_when_the_peer_forgets() {
    cases(256, |random| {
        run(&random_ops(random, Trouble::Forgets)?, Trouble::Forgets);
        Ok(())
    });
}

#[test]
fn batched_frames_are_stamped_when_the_batch_ends() {
    let (budget, mut outbox) = (Budget::new(usize::MAX), Outbox::new(EPOCH));
    let push = |outbox: &mut Outbox, at_ms, now_ms| {
        let frame = Frame::new(&Header::Response { id: 1 }, &Bytes::new(), &LIMITS, &budget).unwrap();
        outbox.push(frame, 0, at_ms, || now_ms)
    };
    push(&mut outbox, None, 10);
    outbox.begin_batch(10);
    push(&mut outbox, None, 60);
    // A late message keeps its own time.
    push(&mut outbox, Some(5), 60);
    push(&mut outbox, None, 60);
    outbox.end_batch(|| 60);
    push(&mut outbox, None, 70);
    // Without a link, nothing would correct the timestamp.
    outbox.begin_batch(70);
    push(&mut outbox, None, 80);
    outbox.link_ended(80);
    push(&mut outbox, None, 90);
    let mut times = Vec::new();
    while let Some((since_ms, last)) = outbox.unsent_since() {
        assert!(outbox.take().is_some() && outbox.sent <= last);
        times.push(since_ms);
    }
    assert_eq!(times, [10, 60, 5, 60, 70, 80, 90]);
    // Timestamps are removed with their frames.
    outbox.ack(Seq(3));
    assert_eq!((outbox.oldest_ms(), outbox.times.len()), (Some(60), 4));
    outbox.ack(Seq(7));
    assert_eq!((outbox.oldest_ms(), outbox.times.len()), (None, 0));
}
