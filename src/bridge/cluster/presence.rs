//! Watches and pushed lists. The bridge cannot call the application, so keys and values are fields of the clients' data.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

use super::{ClusterNamespace, finish_without, listed};
use crate::adapters::native::{AskError, Presence, PresenceChange, Present, SocketInfo};
use crate::base::hash::HashSet;
use crate::base::ids::NodeId;
use crate::base::tasks;
use crate::bridge::{Queue, Result};
use crate::quic::wire::events::{SocketIoParser, check_name};

/// The lists that a server pushes to its clients under one event name.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Push {
    event: String,
    rooms: Vec<String>,
    /// Also selects the rooms whose names begin with this.
    prefix: Option<String>,
    key: KeyField,
    /// The fields of one of an entry's clients that form its value. Without them, the value is the number of its clients.
    fields: Option<Vec<String>>,
    is_binary: bool,
}

/// The field by which clients are grouped. Without one, each client is its own entry.
#[derive(Clone, Deserialize)]
struct KeyField(Option<String>);

/// A task that ends when this is dropped.
pub struct Subscription(AbortHandle);

/// A watch of a room. The engine coalesces changes until the binding asks for the [next](Self::next) ones.
pub struct Watch {
    requests: mpsc::Sender<Request>,
    queue: Arc<Queue>,
    _task: Subscription,
}

/// A request of the binding for the next changes. If it is dropped without a response, the watch has ended.
struct Request {
    id: Option<u64>,
    queue: Arc<Queue>,
}

impl ClusterNamespace {
    /// Pushes lists to the local clients. Fails if the event name is reserved.
    pub fn push(&self, push: Push) -> Result<Subscription> {
        let Push { event, rooms, prefix, key, fields, is_binary } = push;
        check_name(event.as_bytes())?;
        let rooms: HashSet<_> = rooms.into_iter().collect();
        let is_pushed =
            move |room: &str| rooms.contains(room) || prefix.as_ref().is_some_and(|it| room.starts_with(it));
        let parser = if is_binary { SocketIoParser::MsgPack } else { SocketIoParser::Common };
        let mut inform = self.ns.inform(event, is_pushed).parser(parser);
        if let Some(group) = key.grouping() {
            inform = inform.by(group);
        }
        let value = move |entry: &Present| {
            // Servers learn of clients in different orders.
            let chosen = entry.clients.iter().min_by_key(|client| &client.id).filter(|_| key.lists(entry))?;
            let Some(fields) = &fields else { return Some(Value::from(entry.clients.len())) };
            let field = |name: &String| {
                Some((name.clone(), serde_json::from_str(field_of(chosen, name)?.get()).ok()?))
            };
            Some(fields.iter().filter_map(field).collect::<serde_json::Map<_, _>>().into())
        };
        // The name was checked, so it cannot fail.
        let task = tasks::spawn(async { _ = inform.run(value).await });
        Ok(Subscription(task.abort_handle()))
    }

    /// Watches the clients in a room. Each response is a list of `[key, clients]`, with no clients for a key that has left. The first one
    /// has all entries.
    pub fn watch_list(&self, room: &str, key: Option<String>) -> Watch {
        let key = KeyField(key);
        self.watch(room, async move |mut presence, mut requests| {
            if let Some(group) = key.grouping() {
                presence = presence.by(group);
            }
            let first = requests.recv().await?;
            let (mut list, mut first) = first.check(presence.watch().await)?;
            let entries: Vec<_> = list.list().filter(|it| key.lists(it)).collect();
            first.respond(
                list.missing(),
                &entries.iter().map(|it| (&*it.key, listed(&it.clients))).collect::<Vec<_>>(),
            );
            loop {
                let mut request = requests.recv().await?;
                let changes = list.next().await?;
                let changes = changes.iter().map(|change| match change {
                    PresenceChange::Came(now) | PresenceChange::Changed(now) => {
                        (&*now.key, if key.lists(now) { listed(&now.clients) } else { Vec::new() })
                    }
                    PresenceChange::Left(key) => (&**key, Vec::new()),
                });
                request.respond(&[], &changes.collect::<Vec<_>>());
            }
        })
    }

    /// Watches the number of clients in a room, which is each response.
    pub fn watch_count(&self, room: &str) -> Watch {
        self.watch(room, async |presence, mut requests| {
            let first = requests.recv().await?;
            let (mut count, mut first) = first.check(presence.watch_count().await)?;
            first.respond(count.missing(), &count.count());
            loop {
                let mut request = requests.recv().await?;
                request.respond(&[], &count.next().await?);
            }
        })
    }

    fn watch<F>(&self, room: &str, serve: impl FnOnce(Presence, mpsc::Receiver<Request>) -> F) -> Watch
    where
        F: Future<Output = Option<()>> + Send + 'static,
    {
        let (requests, receiver) = mpsc::channel(1);
        let serving = serve(self.ns.presence(room), receiver);
        let task = tasks::spawn(async { _ = serving.await });
        Watch { requests, queue: Arc::clone(&self.queue), _task: Subscription(task.abort_handle()) }
    }
}

impl Watch {
    /// Ends the request `id` with the next changes, or with an error once the watch has ended. Only one request may be open.
    pub fn next(&self, id: u64) {
        let _ = self.requests.try_send(Request { id: Some(id), queue: Arc::clone(&self.queue) });
    }
}

impl KeyField {
    /// A client without the field gets a key of its own. It is not listed, but it receives pushed lists.
    fn grouping(&self) -> Option<impl Fn(&SocketInfo) -> String + use<>> {
        let field = self.0.clone()?;
        Some(move |client: &SocketInfo| {
            key_of(client, &field).unwrap_or_else(|| format!("\0{} {}", client.node, client.id))
        })
    }

    fn lists(&self, entry: &Present) -> bool {
        self.0.as_ref().is_none_or(|field| entry.clients.first().and_then(|it| key_of(it, field)).is_some())
    }
}

/// Other fields are only skipped, so their depth does not matter.
fn field_of<'a>(client: &'a SocketInfo, name: &str) -> Option<&'a RawValue> {
    serde_json::from_slice::<BTreeMap<String, &RawValue>>(&client.data).ok()?.remove(name)
}

fn key_of(client: &SocketInfo, field: &str) -> Option<String> {
    let text = field_of(client, field)?.get();
    match serde_json::from_str(text).ok()? {
        Value::String(text) => Some(text),
        // Too large for 64 bits, perhaps.
        Value::Number(_) if text != "-0" && !text.contains(['.', 'e', 'E']) => Some(text.to_owned()),
        // As in JavaScript, 7.0 is "7".
        Value::Number(number) => number.as_f64().map(|number| number.to_string()),
        _ => None,
    }
}

impl Request {
    /// Passes an error on to the binding.
    fn check<T>(mut self, result: std::result::Result<T, AskError>) -> Option<(T, Self)> {
        match result {
            Ok(value) => Some((value, self)),
            Err(error) => {
                self.queue.finish(self.id.take()?, Err(error.into()));
                None
            }
        }
    }

    fn respond(&mut self, missing: &[NodeId], value: &impl Serialize) {
        if let Some(id) = self.id.take() {
            finish_without(&self.queue, id, missing, &serde_json::to_vec(value).unwrap_or_default());
        }
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.queue.finish(id, Err("the watch has ended".into()));
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.0.abort();
    }
}
