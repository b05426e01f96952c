//! Random histories of clients on several servers, end to end: from the publishers to the application's list.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use arbtest::arbitrary::{Result, Unstructured};

use super::*;
use crate::engine::presence::roster::{Changes, Delta, Roster};
use crate::quic::wire::RoomChange;
use crate::tests::cases;

const SERVERS: usize = 3;
const CLIENTS: u8 = 5;

/// A server that publishes its clients in the room.
#[derive(Default)]
struct Server {
    /// Each incarnation of the server has a new key.
    key: ServerKey,
    /// The data of each client: the ground truth.
    clients: BTreeMap<u8, Vec<u8>>,
    changes: Changes<Arc<str>>,
    is_snapshot_sent: bool,
    /// The messages in flight.
    sent: VecDeque<RoomChange>,
}

impl Server {
    fn change(&mut self, client: u8, data: Option<Vec<u8>>) {
        let id = client.to_string();
        let delta = match &data {
            Some(data) => Delta::Upsert(Arc::new(record(client, data))),
            None => Delta::Left,
        };
        self.changes.add(id.into(), delta);
        match data {
            Some(data) => self.clients.insert(client, data),
            None => self.clients.remove(&client),
        };
    }

    fn take_update(&mut self) {
        let is_snapshot = !std::mem::replace(&mut self.is_snapshot_sent, true);
        self.sent.extend(self.changes.take_update(1, is_snapshot).divide());
    }

    /// The request has ended, and the next one begins with a snapshot.
    fn resubscribe(&mut self) {
        self.sent.clear();
        (self.changes, self.is_snapshot_sent) = Default::default();
        self.clients.clone().into_iter().for_each(|(client, data)| self.change(client, Some(data)));
    }
}

fn record(client: u8, data: &[u8]) -> SocketRecord {
    SocketRecord { id: client.to_string(), server: None, rooms: Vec::new(), data: data.to_vec() }
}

fn node(key: ServerKey) -> NodeId {
    NodeId::new(format!("s{key}")).unwrap()
}

fn key(client: &SocketInfo) -> String {
    format!("user {}", client.data[0] % 4)
}

type Expected = BTreeMap<String, Vec<SocketInfo>>;

/// The application, with the list that it has built from the reported changes.
struct User {
    waiting: Changes<ClientKey>,
    groups: Groups,
    reported: Expected,
    /// The clients that were reported as newcomers since the last [`World::settle`].
    newcomers: BTreeSet<(NodeId, String)>,
}

impl User {
    fn apply(&mut self, changes: HashMap<ClientKey, Change>, gone: Option<ServerKey>) {
        let (changes, newcomers) = self.groups.apply(changes, |key| (gone != Some(key)).then(|| node(key)));
        self.newcomers.extend(newcomers.into_iter().map(|client| (client.node, client.id)));
        for change in changes {
            match change {
                PresenceChange::Came(Present { key, clients }) => {
                    assert_eq!(self.reported.insert(key.to_string(), clients), None, "{key} was there");
                }
                PresenceChange::Changed(Present { key, clients }) => {
                    let before = self.reported.insert(key.to_string(), clients.clone());
                    assert!(before.is_some_and(|before| before != clients), "{key} has not changed");
                }
                PresenceChange::Left(key) => {
                    assert!(self.reported.remove(&*key).is_some(), "{key} was not there")
                }
            }
        }
        let list: Expected = self.groups.list().map(|entry| (entry.key.to_string(), entry.clients)).collect();
        assert_eq!(list, self.reported, "the changes give the new list");
        assert!(list.values().all(|clients| !clients.is_empty()) && list.len() == self.groups.len());
    }
}

struct World {
    servers: [Server; SERVERS],
    last_key: ServerKey,
    room: Roster,
    user: User,
    /// The clients that have joined since the last [`settle`](Self::settle). Only these may be reported as newcomers.
    joined: BTreeSet<(NodeId, String)>,
    /// The clients among them that must be reported as newcomers.
    expected: BTreeSet<(NodeId, String)>,
}

impl World {
    fn arrive(&mut self, server: usize) {
        let Server { key, sent, .. } = &mut self.servers[server];
        if let Some(change) = sent.pop_front() {
            let left_out =
                self.room.apply(*key, change, |client, delta| self.user.waiting.add(client, delta));
            assert_eq!(left_out, 0);
        }
    }

    fn read(&mut self) {
        let changes = self.user.waiting.take();
        self.user.apply(changes, None);
    }

    /// The server restarts with some of its clients. The user may be reading at this moment.
    fn restart(&mut self, server: usize, is_reading: bool) {
        let server = &mut self.servers[server];
        let taken = if is_reading { self.user.waiting.take() } else { Default::default() };
        self.room.gone(server.key, |client, delta| self.user.waiting.add(client, delta));
        self.user.apply(taken, Some(server.key));
        let gone = node(server.key);
        self.expected.retain(|(node, _)| *node != gone);
        self.last_key += 1;
        server.key = self.last_key;
        server.resubscribe();
        let back = server.clients.keys().map(|client| (node(self.last_key), client.to_string()));
        self.joined.extend(back.clone());
        self.expected.extend(back);
    }

    fn step(&mut self, random: &mut Unstructured<'_>) -> Result<()> {
        let server = random.int_in_range(0..=SERVERS - 1)?;
        let client = random.int_in_range(0..=CLIENTS - 1)?;
        match random.int_in_range(0..=20)? {
            0..=8 => {
                let bytes = *random.choose(&[1, 1, 1, 20_000])?;
                let is_here = self.servers[server].clients.contains_key(&client);
                let name = (node(self.servers[server].key), client.to_string());
                if is_here && random.ratio(2, 3)? {
                    self.servers[server].change(client, None);
                    self.expected.remove(&name);
                } else {
                    self.servers[server].change(client, Some(vec![random.arbitrary()?; bytes]));
                    if !is_here {
                        self.joined.insert(name.clone());
                        // Until the next snapshot, the user cannot see whether a client of the last one has left and rejoined.
                        self.expected.extend(self.servers[server].is_snapshot_sent.then_some(name));
                    }
                }
            }
            9..=11 => self.servers[server].take_update(),
            12..=15 => self.arrive(server),
            16..=17 => self.read(),
            18 => {
                self.servers[server].resubscribe();
                let own = node(self.servers[server].key);
                self.expected.retain(|(node, _)| *node != own);
            }
            19 => self.restart(server, random.arbitrary()?),
            _ => self.settle(),
        }
        Ok(())
    }

    /// Delivers and reads all messages, then compares the list with the ground truth.
    fn settle(&mut self) {
        for server in 0..SERVERS {
            self.servers[server].take_update();
            while !self.servers[server].sent.is_empty() {
                self.arrive(server);
            }
        }
        self.read();
        let clients = self.servers.iter().flat_map(|server| {
            server.clients.iter().map(|(id, data)| SocketInfo::new(&node(server.key), record(*id, data)))
        });
        let mut truth = Expected::new();
        clients.for_each(|client| truth.entry(key(&client)).or_default().push(client));
        let mut list = self.user.reported.clone();
        for clients in truth.values_mut().chain(list.values_mut()) {
            clients.sort_by_key(|client| (client.node.clone(), client.id.clone()));
        }
        assert_eq!(list, truth);
        let newcomers = std::mem::take(&mut self.user.newcomers);
        assert!(newcomers.is_superset(&std::mem::take(&mut self.expected)), "a client has come unseen");
        assert!(newcomers.is_subset(&std::mem::take(&mut self.joined)), "a newcomer was there before");
    }
}

#[test]
fn the_list_converges_and_its_deltas_are_consistent() {
    cases(256, |random| {
        let groups = Groups::new(Arc::new(key));
        let user = User {
            waiting: Default::default(),
            groups,
            reported: Default::default(),
            newcomers: Default::default(),
        };
        let (room, joined, expected) = (Roster::new(100), BTreeSet::new(), BTreeSet::new());
        let servers = std::array::from_fn(|key| Server { key: key as ServerKey, ..Server::default() });
        let mut world = World { servers, last_key: SERVERS as ServerKey, room, user, joined, expected };
        for _ in 0..random.int_in_range(0..=199)? {
            world.step(random)?;
        }
        world.settle();
        Ok(())
    });
}
