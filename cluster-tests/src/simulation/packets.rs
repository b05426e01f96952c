//! The in-memory network between simulated servers, with one inbox per destination address.
//!
//! Packets that are sent during a step enter the network at its end, sorted by sender. So the outcome does not depend on the order in which
//! the servers have run.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::trace;
use crate::network::{Rule, between};

/// When the first ICMP "port unreachable" arrives at a probing socket.
pub(super) type RefusedAt = Arc<Mutex<Option<Duration>>>;

/// The base latency of every packet, before rules add to it.
pub(super) const LATENCY: Range<Duration> = Duration::from_millis(4)..Duration::from_millis(8);
/// The largest UDP payload that gets through: the 1500 bytes of Ethernet less the headers of IPv4 and UDP.
const MTU: usize = 1472;
/// The maximum queueing delay on a bandwidth-limited path. Packets that would wait longer are dropped.
const QUEUE: Duration = Duration::from_millis(200);
/// The maximum bytes in flight to an address or waiting in its socket. Further packets are dropped, as by a full kernel buffer.
const BUFFER: usize = 2 << 20;
/// Linux sends one ICMP error to each machine in this time, after a burst of six (`net.ipv4.icmp_ratelimit`).
const ICMP_PAUSE: Duration = Duration::from_secs(1);
const ICMP_BURST: u32 = 6;

/// Packet counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Packets that were sent.
    pub sent: u64,
    /// Their bytes, without the headers of UDP and IP.
    pub sent_bytes: u64,
    /// Packets that were lost: by a rule, as too large, for lack of a receiver, or at a full buffer.
    pub lost: u64,
}

/// All packets and all rules.
#[derive(Debug)]
pub(super) struct Packets(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    seed: u64,
    rules: HashMap<(usize, usize), Rule>,
    /// The bandwidth limit of each path that has one.
    bytes_per_second: HashMap<(usize, usize), u64>,
    paths: HashMap<(usize, usize), Path>,
    /// The current or last owner of each address.
    owners: HashMap<SocketAddr, usize>,
    inboxes: HashMap<SocketAddr, Inbox>,
    /// The packets of the current step.
    outgoing: Vec<Outgoing>,
    /// The addresses whose process has ended, while their machine still runs.
    closed: BTreeSet<SocketAddr>,
    /// The servers whose machines send no ICMP errors.
    firewalled: BTreeSet<usize>,
    /// The paths on which the receiver's firewall rejects all packets.
    rejected: BTreeSet<(usize, usize)>,
    /// The servers whose firewalls pass links, and reject probes.
    stateful: BTreeSet<usize>,
    traffic: Traffic,
    /// Counts packets and bound sockets.
    number: u64,
}

/// The directed path from one server to another.
#[derive(Debug)]
struct Path {
    random: StdRng,
    /// The arrival time of the last packet that was not reordered. Later packets arrive no earlier.
    last: Duration,
    /// Until when earlier packets occupy a bandwidth-limited path.
    busy: Duration,
    /// Until when earlier ICMP errors use up the rate limit.
    icmp_busy: Duration,
}

#[derive(Debug)]
struct Outgoing {
    at: Duration,
    to: SocketAddr,
    packet: Packet,
}

/// The packets in flight to one address, or waiting in its socket.
#[derive(Debug, Default)]
struct Inbox {
    /// By the time of arrival, then in the order in which they were sent.
    packets: BTreeMap<(Duration, u64), Packet>,
    bytes: usize,
    /// The bound socket. Packets to an address without one are dropped on arrival.
    bound: Option<u64>,
    waker: Option<Waker>,
    /// The receiver has been woken for all arrivals up to this time.
    announced: Duration,
}

#[derive(Debug, Clone)]
pub(super) struct Packet {
    pub(super) from: SocketAddr,
    pub(super) data: Bytes,
    /// Set for a port probe.
    refused_at: Option<RefusedAt>,
}

impl Packets {
    pub(super) fn new(seed: u64) -> Self {
        Self(Mutex::new(Inner { seed, ..Inner::default() }))
    }

    pub(super) fn rule(&self, from: usize, to: usize, rule: Rule) {
        self.0.lock().rules.insert((from, to), rule);
    }

    pub(super) fn limit(&self, from: usize, to: usize, bytes_per_second: u64) {
        self.0.lock().bytes_per_second.insert((from, to), bytes_per_second);
    }

    pub(super) fn firewall(&self, server: usize) {
        self.0.lock().firewalled.insert(server);
    }

    pub(super) fn reject(&self, from: usize, to: usize, is_rejecting: bool) {
        let rejected = &mut self.0.lock().rejected;
        _ = if is_rejecting { rejected.insert((from, to)) } else { rejected.remove(&(from, to)) };
    }

    pub(super) fn reject_probes(&self, server: usize) {
        self.0.lock().stateful.insert(server);
    }

    /// Makes a server's machine refuse packets to an address at which no process ever listens.
    pub(super) fn close(&self, addr: SocketAddr, server: usize) {
        let mut inner = self.0.lock();
        inner.owners.insert(addr, server);
        inner.closed.insert(addr);
    }

    /// Removes the host from this address, so that packets to it are no longer refused.
    pub(super) fn release(&self, addr: SocketAddr) {
        self.0.lock().closed.remove(&addr);
    }

    pub(super) fn traffic(&self) -> Traffic {
        self.0.lock().traffic
    }

    /// Binds a server's socket, and returns the socket's number. Packets still in flight to the address are delivered to it.
    pub(super) fn bind(&self, addr: SocketAddr, server: usize, now: Duration) -> u64 {
        let mut inner = self.0.lock();
        inner.owners.insert(addr, server);
        inner.closed.remove(&addr);
        inner.number += 1;
        let number = inner.number;
        let inbox = inner.inboxes.entry(addr).or_default();
        inbox.forget_before(now);
        (inbox.bound, inbox.announced) = (Some(number), now);
        number
    }

    /// Closes the socket at an address, and discards its unread packets.
    pub(super) fn unbind(&self, addr: SocketAddr, now: Duration) {
        let waker = {
            let mut inner = self.0.lock();
            inner.closed.insert(addr);
            let inbox = inner.inboxes.entry(addr).or_default();
            inbox.forget_before(now);
            inbox.bound = None;
            inbox.waker.take()
        };
        drop(waker);
    }

    /// Sends a packet. Never fails: an undeliverable packet is lost.
    pub(super) fn send(&self, socket: u64, from: SocketAddr, to: SocketAddr, data: &[u8], now: Duration) {
        let packet = Packet { from, data: Bytes::copy_from_slice(data), refused_at: None };
        self.0.lock().queue(socket, Outgoing { at: now, to, packet });
    }

    /// Sends a port probe. If the port is closed, `refused_at` gets the time at which the refusal arrives.
    pub(super) fn probe(
        &self,
        socket: u64,
        from: SocketAddr,
        to: SocketAddr,
        now: Duration,
        refused_at: RefusedAt,
    ) {
        let packet = Packet { from, data: Bytes::from_static(&[0]), refused_at: Some(refused_at) };
        self.0.lock().queue(socket, Outgoing { at: now, to, packet });
    }

    /// Routes the packets sent during the step, and refuses those that have reached a closed port. No server may run meanwhile.
    pub(super) fn flush(&self, now: Duration) {
        let mut inner = self.0.lock();
        let mut outgoing = std::mem::take(&mut inner.outgoing);
        outgoing.sort_by_key(|outgoing| (outgoing.at, outgoing.packet.from));
        for outgoing in outgoing {
            inner.route(outgoing);
        }
        for addr in inner.closed.clone() {
            while let Some((at, packet)) = inner.inboxes.get_mut(&addr).and_then(|inbox| inbox.take(now)) {
                inner.refuse(addr, at, &packet);
            }
        }
    }

    /// Takes the next packet that has arrived; keeps the waker when there is none.
    pub(super) fn receive(
        &self,
        addr: SocketAddr,
        socket: u64,
        now: Duration,
        waker: &Waker,
    ) -> Option<Packet> {
        let mut inner = self.0.lock();
        let inbox = inner.inboxes.get_mut(&addr).filter(|inbox| inbox.bound == Some(socket))?;
        let packet = inbox.take(now).map(|(_, packet)| packet);
        if packet.is_none() {
            inbox.waker = Some(waker.clone());
        }
        packet
    }

    /// The next arrival that has not been announced to the receiver, if it is no later than `until`.
    pub(super) fn next_arrival(&self, addr: SocketAddr, until: Duration) -> Option<Duration> {
        let inner = self.0.lock();
        let inbox = inner.inboxes.get(&addr)?;
        let (&(at, _), _) = inbox.packets.range((inbox.announced, u64::MAX)..).next()?;
        (at <= until).then_some(at)
    }

    /// Wakes the receiver: everything up to `now` has arrived.
    pub(super) fn announce(&self, addr: SocketAddr, now: Duration) {
        let waker = {
            let mut inner = self.0.lock();
            let Some(inbox) = inner.inboxes.get_mut(&addr) else { return };
            inbox.announced = now;
            inbox.waker.take()
        };
        // Not under the lock: waking runs code of the runtime.
        waker.inspect(Waker::wake_by_ref);
    }
}

impl Inner {
    fn queue(&mut self, socket: u64, outgoing: Outgoing) {
        // Packets from a killed server's socket are dropped.
        if self.inboxes.get(&outgoing.packet.from).is_some_and(|inbox| inbox.bound == Some(socket)) {
            self.outgoing.push(outgoing);
        }
    }

    fn route(&mut self, Outgoing { at: now, to, packet }: Outgoing) {
        let (from, data) = (packet.from, &packet.data);
        trace::line(format_args!("{now:?} packet from {from} to {to}, {} bytes", data.len()));
        self.traffic.sent += 1;
        self.traffic.sent_bytes += data.len() as u64;
        let (Some(&source), Some(&target)) = (self.owners.get(&from), self.owners.get(&to)) else {
            self.traffic.lost += 1;
            return;
        };
        let path = self.paths.entry((source, target)).or_insert_with(|| Path::new(self.seed, source, target));
        let rule = self.rules.entry((source, target)).or_default();
        let bytes_per_second = self.bytes_per_second.get(&(source, target)).copied().unwrap_or_default();
        let copies: Vec<_> = rule.copies(&mut path.random).filter(|_| data.len() <= MTU).collect();
        let is_new_flow = packet.refused_at.is_some() && self.stateful.contains(&target);
        if !copies.is_empty() && (is_new_flow || self.rejected.contains(&(source, target))) {
            self.traffic.lost += 1;
            return self.refuse(to, now + LATENCY.start, &packet);
        }
        self.traffic.lost += u64::from(copies.is_empty());
        let inbox = self.inboxes.entry(to).or_default();
        for copy in copies {
            let mut begins = now;
            if let Some(time) = (data.len() as u64 * 1_000_000).checked_div(bytes_per_second) {
                begins = now.max(path.busy);
                if begins - now > QUEUE {
                    self.traffic.lost += 1;
                    continue;
                }
                path.busy = begins + Duration::from_micros(time);
            }
            let mut at = begins + between(&LATENCY, &mut path.random) + copy.delay;
            if !copy.is_held_back {
                at = at.max(path.last);
                path.last = at;
            }
            if inbox.bytes + data.len() > BUFFER {
                self.traffic.lost += 1;
                continue;
            }
            self.number += 1;
            inbox.bytes += data.len();
            inbox.packets.insert((at, self.number), packet.clone());
        }
    }

    /// Refuses a packet that has reached the closed port `addr`. Every packet counts towards the ICMP rate limit, but only a probe sees the
    /// error.
    fn refuse(&mut self, addr: SocketAddr, at: Duration, packet: &Packet) {
        let (source, target) = (self.owners[&addr], self.owners[&packet.from]);
        let path = self.paths.entry((source, target)).or_insert_with(|| Path::new(self.seed, source, target));
        if self.firewalled.contains(&source) || path.icmp_busy > at + ICMP_PAUSE * (ICMP_BURST - 1) {
            return;
        }
        path.icmp_busy = path.icmp_busy.max(at) + ICMP_PAUSE;
        let Some(refused_at) = &packet.refused_at else { return };
        let copy = self.rules.entry((source, target)).or_default().copies(&mut path.random).next();
        if let Some(copy) = copy {
            refused_at.lock().get_or_insert(at + between(&LATENCY, &mut path.random) + copy.delay);
        }
    }
}

impl Path {
    fn new(seed: u64, source: usize, target: usize) -> Self {
        let random = StdRng::seed_from_u64(seed ^ ((source as u64) << 40) ^ ((target as u64) << 20));
        Self { random, last: Duration::ZERO, busy: Duration::ZERO, icmp_busy: Duration::ZERO }
    }
}

impl Inbox {
    /// The next packet that has arrived, with the time of its arrival.
    fn take(&mut self, now: Duration) -> Option<(Duration, Packet)> {
        let first = self.packets.first_entry().filter(|first| first.key().0 <= now)?;
        let ((at, _), packet) = first.remove_entry();
        self.bytes -= packet.data.len();
        Some((at, packet))
    }

    fn forget_before(&mut self, now: Duration) {
        while self.take(now).is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Two sockets, and their addresses.
    fn network() -> (Packets, [SocketAddr; 2], [u64; 2]) {
        let (packets, addrs) = (Packets::new(7), [([10, 0, 0, 1], 1).into(), ([10, 0, 0, 2], 1).into()]);
        let sockets = [packets.bind(addrs[0], 0, ms(0)), packets.bind(addrs[1], 1, ms(0))];
        (packets, addrs, sockets)
    }

    fn received(packets: &Packets, at: SocketAddr, socket: u64, now: Duration) -> Vec<u8> {
        packets.flush(now);
        let next = || packets.receive(at, socket, now, Waker::noop());
        std::iter::from_fn(next).map(|packet| packet.data[0]).collect()
    }

    #[test]
    fn packets_are_delayed_and_keep_their_order() {
        let (packets, [a, b], [one, other]) = network();
        (0..100).for_each(|number| packets.send(one, a, b, &[number], ms(10)));
        assert_eq!(received(&packets, b, other, ms(10) + LATENCY.start - ms(1)), [0; 0]);
        let first = packets.next_arrival(b, ms(1000)).unwrap();
        assert!(first >= ms(10) + LATENCY.start && packets.next_arrival(b, first - ms(1)).is_none());
        assert_eq!(received(&packets, b, other, ms(10) + LATENCY.end), (0..100).collect::<Vec<_>>());
    }

    #[test]
    fn nothing_passes_a_cut_nor_reaches_a_closed_socket() {
        let (packets, [a, b], [one, other]) = network();
        packets.rule(0, 1, Rule::cut());
        packets.send(one, a, b, &[1], ms(0));
        packets.flush(ms(0));
        packets.rule(0, 1, Rule::default());
        packets.send(one, a, b, &vec![2; MTU + 1], ms(0));
        packets.send(one, a, ([10, 0, 0, 3], 1).into(), &[3], ms(0));
        packets.send(one, a, b, &[4], ms(0));
        assert_eq!(received(&packets, b, other, ms(100)), [4]);
        assert_eq!(packets.traffic().lost, 3);
        // A closed socket sends nothing, and the next socket at its address does not receive earlier packets.
        packets.unbind(a, ms(100));
        packets.send(one, a, b, &[5], ms(100));
        packets.send(other, b, a, &[6], ms(100));
        packets.flush(ms(100));
        let new = packets.bind(a, 0, ms(200));
        packets.send(other, b, a, &[7], ms(200));
        assert_eq!(received(&packets, a, one, ms(300)), [0; 0]);
        assert_eq!(received(&packets, a, new, ms(300)), [7]);
        assert_eq!(received(&packets, b, other, ms(300)), [0; 0]);
    }

    #[test]
    fn a_closed_port_refuses_probes_within_the_rate_limit() {
        let (packets, [a, b], [one, _]) = network();
        let is_refused = |at| {
            let refused_at = RefusedAt::default();
            packets.probe(one, a, b, ms(at), refused_at.clone());
            packets.flush(ms(at) + LATENCY.end);
            refused_at.lock().is_some()
        };
        assert!(!is_refused(0), "a server listens");
        packets.unbind(b, ms(10));
        assert!(is_refused(20));
        (0..ICMP_BURST).for_each(|_| packets.send(one, a, b, &[1], ms(30)));
        assert_eq!([is_refused(40), is_refused(1_100)], [false, true]);
        packets.rule(1, 0, Rule::cut());
        assert!(!is_refused(10_000), "the refusal is lost");
        packets.rule(1, 0, Rule::default());
        packets.firewall(1);
        assert!(!is_refused(20_000));
    }

    #[test]
    fn a_bandwidth_limit_queues_packets_and_drops_the_excess() {
        let (packets, [a, b], [one, other]) = network();
        packets.limit(0, 1, 100_000);
        (0..100).for_each(|_| packets.send(one, a, b, &[1; 1000], ms(0)));
        assert!((9..=11).contains(&received(&packets, b, other, ms(100) + LATENCY.end).len()));
        assert!((9..=12).contains(&received(&packets, b, other, ms(1000)).len()));
        assert!(packets.traffic().lost >= 79);
    }

    #[test]
    fn a_full_buffer_loses_packets() {
        let (packets, [a, b], [one, other]) = network();
        let sent = BUFFER / 1000 + 10;
        (0..sent).for_each(|_| packets.send(one, a, b, &[1; 1000], ms(0)));
        assert_eq!(received(&packets, b, other, ms(1000)).len(), BUFFER / 1000);
        assert_eq!(packets.traffic().lost, (sent - BUFFER / 1000) as u64);
    }
}
