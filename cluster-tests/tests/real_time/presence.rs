//! Watched presence lists and counts in the native API. `cluster-tests/contract` has the lists that servers push to their clients.

use std::collections::BTreeMap;

use roomcast::{Client, Node, PresenceChange, PresenceList, SocketInfo};
use serde_json::Value;
use tokio::time::timeout;

use crate::node_api::{chat, cluster};
use crate::processes::DEADLINE;

pub(crate) fn name(client: &SocketInfo) -> String {
    String::from_utf8_lossy(&client.data).into_owned()
}

/// The number of clients for each presence key.
fn people(list: &PresenceList) -> BTreeMap<String, usize> {
    list.list().map(|person| (person.key.to_string(), person.clients.len())).collect()
}

/// Waits until the list is as expected. Also checks that applying each delta to the previous snapshot yields the next one.
pub(crate) async fn becomes(list: &mut PresenceList, expected: &[(&str, usize)]) {
    let expected: BTreeMap<_, _> =
        expected.iter().map(|(name, clients)| (name.to_string(), *clients)).collect();
    let mut applied = people(list);
    while applied != expected {
        let changes = timeout(DEADLINE, list.next()).await;
        for change in changes.unwrap_or_else(|_| panic!("{applied:?}, and not {expected:?}")).unwrap() {
            let before = match &change {
                PresenceChange::Came(person) => {
                    assert!(!applied.contains_key(&*person.key), "{change:?}");
                    applied.insert(person.key.to_string(), person.clients.len())
                }
                PresenceChange::Changed(person) => {
                    applied.insert(person.key.to_string(), person.clients.len())
                }
                PresenceChange::Left(key) => applied.remove(&**key),
                other => panic!("{other:?}"),
            };
            assert_eq!(before.is_none(), matches!(change, PresenceChange::Came(_)), "{change:?}");
        }
        assert_eq!(applied, people(list));
    }
}

fn join(node: &Node, name: &'static str) -> Client {
    let client = chat(node).connect(|_| {});
    client.set_data(name).unwrap();
    client.join("r").unwrap();
    client
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_list_follows_the_clients_of_all_servers() {
    let (mut nodes, _) = cluster(3).await;
    let ann = join(&nodes[1], "ann");
    let _other_room = chat(&nodes[1]).connect(|_| {});
    let mut list = chat(&nodes[0]).presence("r").by(name).watch().await.unwrap();
    let mut count = chat(&nodes[0]).presence("r").watch_count().await.unwrap();
    assert!(list.missing().is_empty() && count.missing().is_empty());
    assert_eq!((people(&list), count.count()), (BTreeMap::from([("ann".to_owned(), 1)]), 1));

    let second = join(&nodes[2], "ann");
    let bob = join(&nodes[0], "bob");
    becomes(&mut list, &[("ann", 2), ("bob", 1)]).await;
    while count.count() != 3 {
        timeout(DEADLINE, count.next()).await.unwrap().unwrap();
    }
    drop(ann);
    becomes(&mut list, &[("ann", 1), ("bob", 1)]).await;
    bob.set_data("bert").unwrap();
    becomes(&mut list, &[("ann", 1), ("bert", 1)]).await;

    // The server of the last client stops.
    let last = nodes.pop().unwrap();
    last.drain().await;
    becomes(&mut list, &[("bert", 1)]).await;
    drop(second);
    nodes[0].drain().await;
    drop(nodes);
    assert!(timeout(DEADLINE, list.next()).await.unwrap().is_none());
}

/// The list that a client has after these events.
pub(crate) fn seen(events: &[Value], room: &str) -> BTreeMap<String, Value> {
    let mut people = BTreeMap::new();
    for event in events.iter().filter(|event| event[2] == room) {
        if event[1] == true {
            people.clear();
        }
        for person in event[0].as_array().unwrap() {
            people.insert(person[0].as_str().unwrap().to_owned(), person[1].clone());
        }
        people.retain(|_, value| !value.is_null());
    }
    people
}
