//! Passes the connection of a WebSocket upgrade to the worker that owns its session, so that the client becomes a direct one.
//!
//! An owner listens on an abstract Unix socket for each *port* on which it has begun a session. That is the binding's text for the kind and
//! the local address of a client connection, so only workers that share the port find the socket. A message consists of the descriptor and
//! the binding's description of the request.
//!
//! Invariant: a successful send is final, and any earlier failure leaves the connection untouched for the trunk.

#[cfg(test)]
mod tests;

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::{Arc, Once, Weak};

use parking_lot::Mutex;
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::io::Interest;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::sleep;
use xxhash_rust::xxh3::xxh3_128;

use super::descriptors::{ERROR_PAUSE, check_user, receive, send};
use super::lending::PREFIX;
use crate::base::forks::{open_withheld, withhold};
use crate::base::hash::{HashMap, HashSet};
use crate::base::ids::InstanceId;
use crate::bridge::Queue;
use crate::bridge::messages::Message;
use crate::engine::router::Router;
use crate::node::Node;
use crate::peers::peer::count;

/// A longer description takes the trunk.
const MAX_REQUEST_BYTES: usize = 64 << 10;
/// How many connections may wait for a blocked event loop. Further ones wait in their senders' buffers, and then take the trunk.
const MAX_WAITING: usize = 1024;
/// A wildcard listener has a port for each local address. The WebSockets of further ports take the trunk.
const MAX_PORTS: usize = 64;
/// The size that a sender asks for its buffer. Linux's default limit grants room for about 200 connections.
const SEND_BUFFER_BYTES: usize = 1 << 20;
const LISTEN_BACKLOG: i32 = 1024;

/// Both ends of the passes of one server. No method waits.
pub struct Passing {
    node: Box<dyn Fn() -> Option<Node> + Send + Sync>,
    /// Weak, so that all descriptors close when the server stops.
    shared: Weak<Shared>,
}

struct Shared {
    queue: Arc<Queue>,
    router: Weak<Router>,
    room: Arc<Semaphore>,
    state: Mutex<PassingState>,
    warning: Once,
}

#[derive(Default)]
struct PassingState {
    /// The names on which this server listens.
    names: HashSet<String>,
    /// The connections to owners, by name. They stay open, because an owner cannot accept one at its limit of open files.
    owners: HashMap<String, Socket>,
    waiting: HashMap<u64, (OwnedFd, OwnedSemaphorePermit)>,
    last: u64,
}

impl Passing {
    /// Must be called in the server's runtime.
    pub(in crate::bridge) fn start(node: &Node, queue: Arc<Queue>) -> Self {
        let shared = Arc::new(Shared {
            queue,
            router: Arc::downgrade(&node.engine().router),
            room: Arc::new(Semaphore::new(MAX_WAITING)),
            state: Mutex::default(),
            warning: Once::new(),
        });
        let passing = Self { node: Box::new(node.downgrade()), shared: Arc::downgrade(&shared) };
        node.run_until_stopped(async move {
            let _shared = shared;
            std::future::pending().await
        });
        passing
    }

    /// Declares that the binding can adopt connections of this port, and returns whether it may get some. Call it for each long-polling
    /// handshake, in the server's runtime.
    pub fn expect(&self, port: &str) -> bool {
        let (Some(node), Some(shared)) = ((self.node)(), self.shared.upgrade()) else { return false };
        let name = name(node.forwarder().owner(), port);
        let names = &mut shared.state.lock().names;
        if names.contains(&name) {
            return true;
        }
        // After an error, the next handshake tries again.
        let Some(Ok(listener)) = (names.len() < MAX_PORTS).then(|| listen(&name)) else { return false };
        node.run_until_stopped(Arc::clone(&shared).accept_all(listener));
        names.insert(name)
    }

    /// Sends a copy of a client's connection to the owner of its session, and returns whether it did. The binding must then close its own
    /// copy, without any further use of the connection.
    pub fn pass(&self, session: &str, port: &str, connection: BorrowedFd<'_>, request: &[u8]) -> bool {
        let (Some(node), Some(shared)) = ((self.node)(), self.shared.upgrade()) else { return false };
        let ids = &node.forwarder().ids;
        let Some(owner) = ids.read(&ids.respell(session)).map(|(_, owner)| owner) else { return false };
        let is_passed = (1..=MAX_REQUEST_BYTES).contains(&request.len())
            && shared.state.lock().send(name(owner, port), connection, request).is_ok();
        count(&node.engine().router.counters.passed, is_passed.into());
        is_passed
    }

    /// Takes the connection that the message `passed` has announced. `None` if the server has stopped.
    pub fn take(&self, number: u64) -> Option<OwnedFd> {
        let (connection, _room) = self.shared.upgrade()?.state.lock().waiting.remove(&number)?;
        Some(connection)
    }
}

impl PassingState {
    fn send(&mut self, name: String, connection: BorrowedFd<'_>, request: &[u8]) -> io::Result<()> {
        if let Some(owner) = self.owners.get(&name) {
            return send(owner, connection, request);
        }
        let owner = new_socket()?;
        owner.connect(&SockAddr::unix(&name)?)?;
        check_user(&owner)?;
        owner.set_send_buffer_size(SEND_BUFFER_BYTES)?;
        withhold(&owner);
        // An owner sends nothing, so a connection is readable only after its owner has ended.
        self.owners.retain(|_, it| {
            receive(it, &mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
        });
        send(self.owners.entry(name).or_insert(owner), connection, request)
    }
}

impl Shared {
    async fn accept_all(self: Arc<Self>, listener: UnixListener) {
        let mut senders = JoinSet::new();
        loop {
            match listener.accept().await {
                Ok((sender, _)) => drop(senders.spawn(Arc::clone(&self).receive_all(sender))),
                Err(_) => {
                    self.warn_of_file_limit();
                    sleep(ERROR_PAUSE).await;
                }
            }
            while senders.try_join_next().is_some() {}
        }
    }

    async fn receive_all(self: Arc<Self>, sender: UnixStream) -> io::Result<()> {
        check_user(&sender)?;
        withhold(&sender);
        let mut request = vec![0; MAX_REQUEST_BYTES];
        while let Ok(room) = Arc::clone(&self.room).acquire_owned().await {
            match sender.async_io(Interest::READABLE, || receive(&sender, &mut request)).await? {
                (0, _) => break,
                (length, Some(connection)) => {
                    let passed = {
                        let state = &mut *self.state.lock();
                        state.last += 1;
                        state.waiting.insert(state.last, (connection, room));
                        state.last
                    };
                    self.queue.put(&Message::Passed { passed }, &request[..length]);
                }
                (_, None) => {
                    if let Some(router) = self.router.upgrade() {
                        count(&router.counters.forwarding_failures, 1);
                    }
                    self.warn_of_file_limit();
                }
            }
        }
        Ok(())
    }

    fn warn_of_file_limit(&self) {
        self.warning.call_once(|| {
            tracing::warn!(
                "clients stay on long-polling, because this worker has too many open files to take their WebSockets: raise `ulimit -n`"
            );
        });
    }
}

/// A name has at most 107 bytes, and a port may be a path.
fn name(InstanceId(owner): InstanceId, port: &str) -> String {
    format!("\0{PREFIX}websockets/{:032x}", xxh3_128(&[&owner, port.as_bytes()].concat()))
}

fn listen(name: &str) -> io::Result<UnixListener> {
    let listener = open_withheld(new_socket)?;
    listener.bind(&SockAddr::unix(name)?)?;
    listener.listen(LISTEN_BACKLOG)?;
    UnixListener::from_std(listener.into())
}

/// A message on this kind of socket is sent whole or not at all.
fn new_socket() -> io::Result<Socket> {
    Socket::new(Domain::UNIX, Type::SEQPACKET.nonblocking(), None)
}
