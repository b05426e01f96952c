//! Gives each browser one server, its *holder*, which a cookie names as a session id would. So no server has to remember a browser.
//!
//! A browser sends one cookie to all ports and paths of a host. So the cookie is a list, with an entry for each cluster there.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64URL;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use crate::base::hash::HashMap;
use crate::base::ids::{InstanceId, RoomKey};
use crate::base::tasks;
use crate::engine::forwarding::session_id::SessionIds;
use crate::engine::rpc::servers;
use crate::quic::wire::keys::KeyId;
use crate::{MemberState, Node};

/// Begins each entry.
const MARK: char = '~';
/// An entry has this many characters after its mark: 8 that tell browsers apart, and those of [`SessionIds::name`].
const ENTRY_CHARS: usize = 24;
/// Further entries are ignored, and dropped from a new cookie.
const MAX_ENTRIES: usize = 8;
/// An offer ends unless the binding repeats it within this time. A blocked server has few clients, and would get all new browsers.
const OFFER_TIME: Duration = Duration::from_secs(2);
/// For this long, placed browsers count beside the gossiped numbers of clients, which lag.
const RECENT_TIME: Duration = Duration::from_secs(15);

/// A holder is a number, which is 0 for this server. The methods must be called in the server's runtime.
#[derive(Default)]
pub struct Browsers {
    offer_end: Mutex<Option<Instant>>,
    placements: AtomicU64,
    /// The browsers that this server has placed since the given time.
    recent: Mutex<Option<(Instant, HashMap<InstanceId, u64>)>>,
}

impl Browsers {
    /// Offers this server for new browsers, for a short time.
    pub fn offer(self: &Arc<Self>, node: &Node) {
        let mut end = self.offer_end.lock();
        if end.replace(Instant::now() + OFFER_TIME).is_some() {
            return;
        }
        node.engine().router.rooms.adjust(room(), 1, None);
        let (own, router) = (Arc::clone(self), Arc::downgrade(&node.engine().router));
        tasks::spawn(async move {
            let next_check = || {
                let mut end = own.offer_end.lock();
                if end.take_if(|end| *end <= Instant::now()).is_some() {
                    router.upgrade().inspect(|router| _ = router.rooms.adjust(room(), -1, None));
                }
                *end
            };
            while let Some(end) = next_check() {
                sleep_until(end).await;
            }
        });
    }

    /// The server that a cookie names, unless it has ended or has been silent for too long.
    pub fn holder(node: &Node, cookie: &str) -> Option<u64> {
        let forwarder = node.forwarder();
        let own = forwarder.owner();
        let mut named = entries(cookie).filter_map(|entry| Some(forwarder.ids.read(entry)?.1));
        named.find(|server| *server == own || forwarder.reaches(*server)).map(|server| number(server, own))
    }

    /// Chooses a holder that has not `declined`, or else this server. Returns it with the new cookie.
    ///
    /// A browser without a cookie goes to a server with few clients. Otherwise the choice follows from the old cookie, so that its
    /// simultaneous requests meet, wherever they arrive.
    pub fn place(&self, node: &Node, cookie: &str, declined: &[u64]) -> (u64, String) {
        let (ids, own) = (&node.forwarder().ids, node.forwarder().owner());
        let unique = || ids.name(&self.placements.fetch_add(1, Ordering::Relaxed).to_string(), own);
        let seed = if cookie.is_empty() { unique() } else { cookie.to_owned() };
        let mut offers = self.offers(node, own);
        offers.retain(|(server, _)| !declined.contains(&number(*server, own)));
        let now = Instant::now();
        let mut recent = self.recent.lock();
        recent.take_if(|(since, _)| now >= *since + RECENT_TIME);
        let (_, placed) = recent.get_or_insert_with(|| (now, HashMap::default()));
        let loads = offers.into_iter().map(|(server, clients)| {
            (server, if cookie.is_empty() { clients + placed.get(&server).unwrap_or(&0) } else { 0 })
        });
        let holder = choose(&seed, loads).unwrap_or(own);
        *placed.entry(holder).or_default() += 1;
        (number(holder, own), with_entry(ids, cookie, &seed, holder))
    }

    /// The servers that take new browsers, with their numbers of clients.
    fn offers(&self, node: &Node, own: InstanceId) -> Vec<(InstanceId, u64)> {
        let router = &node.engine().router;
        let slots = router.rooms.routes.peers_with(room());
        let peers = slots.iter().filter_map(|slot| router.peer(slot)).filter(|peer| peer.is_responsive());
        let mut offering: Vec<_> = peers.map(|peer| InstanceId::new(&peer.id, peer.incarnation)).collect();
        offering.extend(self.offer_end.lock().map(|_| own));
        let live = node.members().into_iter().filter(|member| member.state == MemberState::Live);
        let loads =
            live.map(|member| (InstanceId::new(&member.id, member.incarnation), member.facts.clients));
        loads.filter(|(server, _)| offering.contains(server)).collect()
    }
}

/// The room of the servers that take new browsers. No client can join it.
fn room() -> RoomKey {
    servers().room("browsers/")
}

fn number(server: InstanceId, own: InstanceId) -> u64 {
    if server == own { 0 } else { server.number() }
}

fn entries(cookie: &str) -> impl Iterator<Item = &str> {
    let is_digit = |digit: u8| digit.is_ascii_alphanumeric() || b"-_".contains(&digit);
    let is_entry = move |text: &&str| text.len() == ENTRY_CHARS && text.bytes().all(is_digit);
    cookie.split(MARK).skip(1).filter(is_entry).take(MAX_ENTRIES)
}

/// The least load wins, and in a tie the lowest hash with the seed.
fn choose(seed: &str, loads: impl Iterator<Item = (InstanceId, u64)>) -> Option<InstanceId> {
    let seed = BASE64URL.encode(KeyId::of(seed).0);
    let ranks = loads.map(|(server, load)| (load, KeyId::of(&format!("{seed}{}", server.number())), server));
    ranks.min().map(|(_, _, server)| server)
}

/// A new cookie for this holder, which keeps the entries of other clusters.
fn with_entry(ids: &SessionIds, cookie: &str, seed: &str, holder: InstanceId) -> String {
    let own = ids.name(&BASE64URL.encode(&KeyId::of(seed).0[..6]), holder);
    let foreign = entries(cookie).filter(|entry| ids.read(entry).is_none());
    [&*own].into_iter().chain(foreign).take(MAX_ENTRIES).map(|entry| format!("{MARK}{entry}")).collect()
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::tests::simulation::simulate;

    #[test]
    fn a_new_cookie_keeps_a_few_entries_of_other_clusters_and_nothing_else() {
        let cluster = |key: u8| SessionIds::new(vec![ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &[key])]);
        let holders = |key, cookie: &str| -> Vec<_> {
            entries(cookie).filter_map(|entry| Some(cluster(key).read(entry)?.1.number())).collect()
        };
        let mut cookie = format!("x~{}\r\n~{}~", "a".repeat(22), "é".repeat(12));
        for (key, holder) in [(0, 1), (1, 2), (0, 3)] {
            cookie = with_entry(&cluster(key), &cookie, "seed", InstanceId::from_number(holder));
        }
        assert_eq!((holders(0, &cookie), holders(1, &cookie), cookie.len()), (vec![3], vec![2], 50));
        for key in 2..20 {
            cookie = with_entry(&cluster(key), &cookie, "seed", InstanceId::from_number(4));
        }
        assert_eq!(cookie.len(), MAX_ENTRIES * (ENTRY_CHARS + 1));
    }

    #[test]
    fn browsers_are_spread_over_the_servers_that_keep_offering_themselves() {
        simulate(async |_, nodes: [Node; 3]| {
            let all = [(); 3].map(|()| Arc::new(Browsers::default()));
            let offer_for = async |servers: usize| {
                for _ in 0..20 {
                    all.iter().zip(&nodes).take(servers).for_each(|(browsers, node)| browsers.offer(node));
                    sleep(OFFER_TIME / 2).await;
                }
            };
            let holder_of =
                |cookie: &str| nodes.iter().position(|node| Browsers::holder(node, cookie) == Some(0));
            let spread = |cookie: &dyn Fn(usize) -> String| {
                let mut counts = [0; 3];
                for number in 0..300 {
                    counts[holder_of(&all[0].place(&nodes[0], &cookie(number), &[]).1).unwrap()] += 1;
                }
                counts
            };
            offer_for(3).await;
            assert_eq!(spread(&|_| String::new()), [100; 3]);
            assert!(spread(&|number| format!("bad {number}")).iter().all(|count| *count > 60));
            let replaced = [0, 1, 2].map(|at| all[at].place(&nodes[at], "bad", &[]).1);
            assert!(replaced.iter().all(|cookie| *cookie == replaced[0]));
            offer_for(2).await;
            assert_eq!(spread(&|_| String::new()), [150, 150, 0]);
            let (other, cookie) = all[0].place(&nodes[0], "", &[0]);
            assert_eq!((holder_of(&cookie), Browsers::holder(&nodes[0], &cookie)), (Some(1), Some(other)));
            assert_eq!(all[0].place(&nodes[0], "", &[0, other]).0, 0);
            nodes[1].drain().await;
            sleep(OFFER_TIME).await;
            assert_eq!(Browsers::holder(&nodes[0], &cookie), None);
        });
    }
}
