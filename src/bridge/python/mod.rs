//! The adapter for Python, which lets Rust keep the rooms and select the recipients.
//!
//! The binding is told which bytes to write to which clients, also for its own emits. So it needs no join times and no replay gate, and a
//! command or query from another server does not wait for its event loop.

mod answers;
mod backlog;
mod event_joins;
mod inbound;
mod outbound;
mod presence;
mod replay;
mod rooms;
mod writer;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;

use self::answers::OpenRequests;
pub use self::backlog::SessionBacklog;
use self::event_joins::EventJoins;
pub use self::event_joins::JoinWindow;
pub use self::outbound::{Command, Event};
use self::presence::Lists;
pub use self::rooms::Room;
use self::rooms::RoomTypes;
use self::writer::{Recipient, Writer};
use super::{Host, Result};
use crate::base::ids::{NamespaceId, NodeId};
use crate::engine::AdapterHandle;
use crate::engine::clients::{ClientId, ClientTable, Entry, Identity};
use crate::engine::replay::Session;
use crate::quic::wire::PayloadKind;

/// The clients of one namespace of a Socket.IO server. The binding knows each client by its number. Call all methods in the host's runtime.
pub struct Clients {
    table: ClientTable<Socket>,
    kind: PayloadKind,
    /// The id of the Socket.IO server.
    server: Arc<str>,
    writer: Arc<Writer>,
    requests: Arc<OpenRequests>,
    event_joins: Arc<EventJoins>,
}

type Client = Arc<Entry<Socket>>;

struct Socket {
    id: Arc<str>,
    server: Arc<str>,
    recipient: Recipient,
    /// Set before the client is in the table.
    replay: OnceLock<Session>,
    /// Lock this before the client's rooms.
    lists: Mutex<Lists>,
    /// Until the application has accepted the client, it gets no broadcasts to the whole namespace.
    is_accepted: AtomicBool,
    /// While its disconnect handler runs, the client is in no count or list.
    is_disconnecting: AtomicBool,
    /// The sender of a command that has disconnected the client. The binding runs the disconnect handler later.
    disconnected_by: OnceLock<NodeId>,
    types: RoomTypes,
    /// Orders the joins and leaves of the binding with those of other servers. No delivery takes this lock.
    changing: Mutex<()>,
}

impl Identity for Socket {
    fn socket(&self) -> Option<(&Arc<str>, &str)> {
        Some((&self.id, &self.server))
    }
}

impl Clients {
    /// Adds a namespace to the cluster, until the result is dropped. Fails if the path is invalid, or if there are too many namespaces.
    pub fn open(host: &Host, path: &str, server: &str, receiver: u32, is_binary: bool) -> Result<Arc<Self>> {
        let handle = AdapterHandle::new(host.node()?.engine(), &NamespaceId::of_user(path)?)?;
        handle.has_server(server, true);
        // Always, because other servers count the servers that have the namespace.
        handle.has_namespace(true);
        Ok(Arc::new_cyclic(|clients: &Weak<Self>| {
            handle.begin(clients.clone());
            let writer = Writer::new(Arc::clone(&host.queue), receiver, Arc::clone(&handle.engine.backlogs));
            Self {
                table: ClientTable::new(handle),
                kind: if is_binary { PayloadKind::SocketIoBytes } else { PayloadKind::SocketIoText },
                server: server.into(),
                writer: Arc::new(writer),
                requests: Arc::default(),
                event_joins: Arc::default(),
            }
        }))
    }

    /// Adds the client with this socket id, and returns its number. `replay` is the field `roomcast` of its `auth`, in JSON.
    pub fn connect(&self, id: &str, backlog: Option<&SessionBacklog>, replay: Option<&str>) -> u64 {
        let mut client = self.table.entry(Socket {
            id: id.into(),
            server: Arc::clone(&self.server),
            recipient: Recipient { number: 0, backlog: backlog.map(SessionBacklog::shared) },
            replay: OnceLock::new(),
            lists: Mutex::default(),
            is_accepted: AtomicBool::new(false),
            is_disconnecting: AtomicBool::new(false),
            disconnected_by: OnceLock::new(),
            types: RoomTypes::default(),
            changing: Mutex::default(),
        });
        client.sink.recipient.number = client.id.0;
        *client.data.get_mut() = "{}".into();
        let client = Arc::new(client);
        if let Some(field) = replay {
            self.open_session(&client, field);
        }
        self.table.connect(&client);
        client.id.0
    }

    /// The client gets broadcasts to the whole namespace from now on. With replay, it gets them once it is [`connected`](Self::connected).
    pub fn accept(&self, number: u64) {
        if let Some(client) = self.client(number).filter(|client| client.sink.replay.get().is_none()) {
            client.sink.is_accepted.store(true, Ordering::Relaxed);
        }
    }

    /// The binding has written the client's CONNECT packet.
    pub fn connected(&self, number: u64) {
        let Some(client) = self.client(number) else { return };
        client.sink.is_accepted.store(true, Ordering::Relaxed);
        if let Some(session) = client.sink.replay.get() {
            session.connected();
        }
        client.sink.lists.lock().connect(&client.sink.id);
    }

    /// Whether the client has a replay session.
    pub fn has_replay(&self, number: u64) -> bool {
        self.client(number).is_some_and(|client| client.sink.replay.get().is_some())
    }

    /// The client's disconnect handler is about to run. Of two clients that leave at once, at least one handler then finds the room empty.
    pub fn disconnecting(&self, number: u64) {
        if let Some(client) = self.client(number) {
            client.sink.is_disconnecting.store(true, Ordering::SeqCst);
        }
    }

    pub fn disconnect(&self, number: u64) {
        let Some(client) = self.client(number) else { return };
        // First, because its cursor must not pass the messages of rooms that no longer select it.
        if let Some(session) = client.sink.replay.get() {
            session.close();
        }
        self.table.disconnect(&client);
    }

    fn client(&self, number: u64) -> Option<Client> {
        self.table.locals.read().everyone.get(&ClientId(number)).cloned()
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        let everyone = Arc::clone(&self.table.locals.read().everyone);
        everyone.keys().for_each(|id| self.disconnect(id.0));
        self.table.handle.has_namespace(false);
        self.table.handle.has_server(&self.server, false);
    }
}
