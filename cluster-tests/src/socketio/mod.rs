//! Socket.IO clients for tests, each with one namespace. Every wait has a deadline, so that a test fails instead of hanging.

mod binary;
mod browser;
pub mod engineio;
mod packets;
pub(crate) mod reconnecting;
pub mod replay;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::panic::Location;
use std::time::Duration;

use futures_util::{SinkExt, StreamExt};
use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::sync::{Mutex, MutexGuard, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::{WebSocketStream, client_async};

pub use self::binary::Binary;
pub use self::browser::Browser;
use self::packets::{Codec, In, Out, unwrap_single};
use self::reconnecting::Status;

/// The time limit for a response or an event: far more than it needs on a busy machine.
const DEADLINE: Duration = Duration::from_secs(20);
pub(crate) const DEFAULT_PATH: &str = "/socket.io";

/// A Socket.IO client with one WebSocket. It answers pings while the test's runtime runs, and disconnects when dropped.
///
/// Payloads are JSON. The client sends one argument, or several with [`Args`]. A received event or acknowledgement yields its argument if
/// it has exactly one, and otherwise an array of its arguments. Only a [`Browser`] receives events with binary data.
///
/// The client uses no TLS. Each wait panics after 20 s, so for a longer outage, call [`Cluster::sleep`](crate::Cluster::sleep) or
/// [`Cluster::eventually`](crate::Cluster::eventually) first.
pub struct Client {
    out: mpsc::UnboundedSender<Out>,
    events: Mutex<Events>,
    task: JoinHandle<()>,
    /// Set in a [`Browser`].
    status: Option<watch::Receiver<Status>>,
}

/// Several arguments for an event or an acknowledgement, as the official client sends them with `socket.emit("reserve", "A1", "ann")`.
///
/// ```no_run
/// # async fn doc(ann: roomcast_testing::Client) {
/// use roomcast_testing::Args;
///
/// let is_reserved = ann.emit_with_ack("reserve", Args(("A1", "ann"))).await;
/// # }
/// ```
///
/// `Args(())` sends no argument. Without `Args`, a tuple or a list is a single argument.
pub struct Args<T>(pub T);

/// The JSON key that marks serialized [`Args`] until they are sent.
const ARGS: &str = "$roomcast_testing::Args";

impl<T: Serialize> Serialize for Args<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map([(ARGS, &self.0)])
    }
}

/// Converts a payload into its argument list.
fn values(data: impl Serialize) -> Vec<Value> {
    let mut data = json!(data);
    match data.get_mut(ARGS).map(Value::take) {
        Some(Value::Array(several)) => several,
        Some(Value::Null) => Vec::new(),
        Some(one) => vec![one],
        None => vec![data],
    }
}

/// The name and the arguments of an event.
fn encode_event(event: &str, data: impl Serialize) -> Vec<Value> {
    std::iter::once(event.into()).chain(values(data)).collect()
}

/// The ends of a client's channels that its task holds.
struct Mailbox {
    outgoing: mpsc::UnboundedReceiver<Out>,
    out: mpsc::UnboundedSender<Out>,
    events: mpsc::UnboundedSender<Event>,
}

impl Mailbox {
    /// `parts` begins with the event's name, and `number` is its ack id.
    fn deliver(&self, mut parts: Vec<Value>, number: Option<u64>) {
        let name = parts.remove(0).as_str().unwrap_or_default().to_owned();
        let ack = Ack { number, out: self.out.clone() };
        let _ = self.events.send(Event { name, data: unwrap_single(parts), ack });
    }
}

struct Event {
    name: String,
    data: Value,
    ack: Ack,
}

struct Events {
    incoming: mpsc::UnboundedReceiver<Event>,
    /// Events that arrived while the test waited for others, oldest first.
    skipped: VecDeque<Event>,
}

/// A handle for acknowledging an event from the server. Dropping it sends nothing.
pub struct Ack {
    /// The event's ack id; `None` if the server expects no acknowledgement.
    number: Option<u64>,
    out: mpsc::UnboundedSender<Out>,
}

impl Ack {
    /// Acknowledges the event.
    ///
    /// # Panics
    /// If the server expects no acknowledgement, or the client is disconnected.
    pub fn send(self, data: impl Serialize) {
        let number = self.number.expect("the server waits for an acknowledgement");
        let sent = self.out.send(Out::Ack(number, values(data)));
        assert!(sent.is_ok(), "the client has lost its connection, and cannot acknowledge an event");
    }
}

impl Client {
    /// Connects to the namespace `/` of a server.
    ///
    /// # Panics
    /// If the server does not respond as a Socket.IO server, or rejects the client.
    pub async fn connect(addr: SocketAddr) -> Self {
        let refused = |reason| panic!("the server at {addr} does not let a client connect: {reason}");
        Self::connect_with(addr, "/", ()).await.unwrap_or_else(refused)
    }

    /// Connects to a namespace of a server. `auth` is the official client's `auth` option; pass `()` for none.
    ///
    /// # Errors
    /// The server's error payload if it rejects the client, for example `{"message": "Invalid namespace"}`.
    ///
    /// # Panics
    /// If the server does not respond as a Socket.IO server within 20 s.
    pub async fn connect_with(
        addr: SocketAddr,
        namespace: &str,
        auth: impl Serialize,
    ) -> Result<Self, Value> {
        Self::connect_at(addr, DEFAULT_PATH, namespace, auth).await
    }

    pub(crate) async fn connect_at(
        addr: SocketAddr,
        path: &str,
        namespace: &str,
        auth: impl Serialize,
    ) -> Result<Self, Value> {
        let answer = Self::try_connect(addr, path, namespace, auth).await;
        answer.unwrap_or_else(|problem| panic!("the server at {addr} {problem}"))
    }

    /// Like [`connect_with`](Self::connect_with). If the server does not respond as a Socket.IO server, the outer error describes its
    /// behaviour.
    pub(crate) async fn try_connect(
        addr: SocketAddr,
        path: &str,
        namespace: &str,
        auth: impl Serialize,
    ) -> Result<Result<Self, Value>, String> {
        let answer = timeout(DEADLINE, Self::open(addr, path, namespace, auth)).await;
        answer.unwrap_or_else(|_| {
            Err(format!("does not answer a client that connects to {namespace:?} within {DEADLINE:?}"))
        })
    }

    async fn open(
        addr: SocketAddr,
        path: &str,
        namespace: &str,
        auth: impl Serialize,
    ) -> Result<Result<Self, Value>, String> {
        let stream = TcpStream::connect(addr).await;
        let stream = stream.map_err(|error| format!("does not accept connections: {error}"))?;
        let url = format!("ws://{addr}{path}/?EIO=4&transport=websocket");
        let opened = client_async(url, stream).await;
        let (socket, _) = opened.map_err(|error| format!("opens no WebSocket at {path}/: {error}"))?;
        let (connected, answer) = oneshot::channel();
        let client =
            Self::spawn(|mailbox| run(socket, Codec::new(namespace), json!(auth), mailbox, connected));
        match answer.await {
            Ok(answer) => Ok(answer.map(|()| client)),
            Err(_) => Err(format!("closes the connection of a client that connects to {namespace:?}")),
        }
    }

    fn spawn<F: Future<Output = ()> + Send + 'static>(run: impl FnOnce(Mailbox) -> F) -> Self {
        let ((out, outgoing), (events, incoming)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        let task = tokio::spawn(run(Mailbox { outgoing, out: out.clone(), events }));
        Self { out, events: Mutex::new(Events { incoming, skipped: VecDeque::new() }), task, status: None }
    }

    /// Emits an event.
    ///
    /// # Panics
    /// If the client is disconnected.
    #[track_caller]
    pub fn emit(&self, event: &str, data: impl Serialize) -> impl Future<Output = ()> {
        let caller = Location::caller();
        async move { self.send(caller, event, Out::Event(encode_event(event, data))) }
    }

    /// Emits an event, and returns the server's acknowledgement.
    ///
    /// # Panics
    /// If no acknowledgement arrives within 20 s, or the connection is lost.
    #[track_caller]
    pub fn emit_with_ack(&self, event: &str, data: impl Serialize) -> impl Future<Output = Value> {
        let caller = Location::caller();
        async move {
            let (ack, acked) = oneshot::channel();
            self.send(caller, event, Out::EventWithAck(encode_event(event, data), ack));
            match timeout(DEADLINE, acked).await {
                Ok(Ok(data)) => data,
                Ok(Err(_)) => {
                    panic!(
                        "{caller}: the client has lost its connection, and waits for the answer to {event:?}"
                    )
                }
                Err(_) => panic!("{caller}: the server did not acknowledge {event:?} within {DEADLINE:?}"),
            }
        }
    }

    /// Waits for the next event with this name, and returns its data. Other events stay queued for later calls.
    ///
    /// # Panics
    /// If the event does not arrive within 20 s, or the connection is lost.
    #[track_caller]
    pub fn next(&self, event: &str) -> impl Future<Output = Value> {
        let next = self.next_with_ack(event);
        async { next.await.0 }
    }

    /// Like [`next`](Self::next), for an event that expects an acknowledgement.
    ///
    /// # Panics
    /// Like [`next`](Self::next).
    #[track_caller]
    pub fn next_with_ack(&self, event: &str) -> impl Future<Output = (Value, Ack)> {
        let caller = Location::caller();
        async move {
            let (_, _, Event { data, ack, .. }) = self.take(caller, event).await;
            (data, ack)
        }
    }

    /// Asserts that no event named `event` arrives before the event `last`, and returns the data of `last`.
    ///
    /// Emit `last` from the server that would emit the unwanted event, and after it: events from one server arrive in order.
    ///
    /// # Panics
    /// If `event` arrives first, `last` does not arrive within 20 s, or the connection is lost.
    #[track_caller]
    pub fn expect_none(&self, event: &str, last: &str) -> impl Future<Output = Value> {
        let caller = Location::caller();
        async move {
            let (events, index, last_event) = self.take(caller, last).await;
            if let Some(Event { data, .. }) = events.skipped.iter().take(index).find(|it| it.name == event) {
                panic!("{caller}: the event {event:?} came before {last:?}, with {data}");
            }
            last_event.data
        }
    }

    /// The name and data of the next event; `None` if the connection is lost.
    pub(crate) async fn any(&self) -> Option<(String, Value)> {
        self.events.lock().await.incoming.recv().await.map(|event| (event.name, event.data))
    }

    fn send(&self, caller: &Location<'_>, event: &str, out: Out) {
        let is_sent = self.out.send(out).is_ok();
        assert!(is_sent, "{caller}: the client has lost its connection, and cannot emit {event:?}");
    }

    /// Waits for an event with this name. Returns the queued events, how many of them preceded it, and the event.
    async fn take(&self, caller: &Location<'_>, name: &str) -> (MutexGuard<'_, Events>, usize, Event) {
        // One deadline for the whole wait, so that other events do not extend it.
        let taken = timeout(DEADLINE, async {
            let mut events = self.events.lock().await;
            let (index, event) = events.take(name).await?;
            Some((events, index, event))
        });
        match taken.await {
            Ok(Some(taken)) => taken,
            Ok(None) => panic!("{caller}: the client has lost its connection, and waits for {name:?}"),
            Err(_) => {
                let hint = self.status.as_ref().and_then(|status| status.borrow().hint());
                let hint = hint.map(|hint| format!(": {hint}")).unwrap_or_default();
                panic!("{caller}: no event {name:?} came within {DEADLINE:?}{hint}")
            }
        }
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Events {
    /// Waits for an event with this name. Returns how many queued events preceded it, and the event; `None` if the connection is lost.
    async fn take(&mut self, name: &str) -> Option<(usize, Event)> {
        let index = self.skipped.iter().position(|event| event.name == name);
        if let Some((index, event)) = index.and_then(|index| Some((index, self.skipped.remove(index)?))) {
            return Some((index, event));
        }
        loop {
            match self.incoming.recv().await? {
                event if event.name == name => return Some((self.skipped.len(), event)),
                other => self.skipped.push_back(other),
            }
        }
    }
}

/// Runs the only connection of a plain client. `connected` gets the outcome of the Socket.IO handshake.
async fn run(
    mut socket: WebSocketStream<TcpStream>,
    mut codec: Codec,
    auth: Value,
    mut mailbox: Mailbox,
    connected: oneshot::Sender<Result<(), Value>>,
) {
    let mut connected = Some(connected);
    let mut answer = |result| _ = connected.take().map(|connected| connected.send(result));
    loop {
        let mut replies = Vec::new();
        tokio::select! {
            Some(out) = mailbox.outgoing.recv() => replies = codec.write(out),
            message = socket.next() => {
                let Some(Ok(message)) = message else { return };
                match message.is_text().then(|| codec.read(message)).flatten() {
                    Some(In::Open(_)) => replies.push(codec.connect(&auth)),
                    Some(In::Ping) => replies.push(Message::text("3")),
                    Some(In::Connected { .. }) => answer(Ok(())),
                    Some(In::Refused(reason)) => answer(Err(reason)),
                    Some(In::Disconnected) => return,
                    Some(In::Event { parts, ack }) => mailbox.deliver(parts, ack),
                    Some(In::Close) | None => {}
                }
            }
        }
        for reply in replies {
            if socket.send(reply).await.is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn other_events_do_not_prolong_a_wait() {
        let client = Client::spawn(async |mailbox| {
            loop {
                mailbox.deliver(vec!["other".into()], None);
                sleep(Duration::from_secs(1)).await;
            }
        });
        let (begin, line) = (Instant::now(), line!() + 1);
        let waits = tokio::spawn(async move { client.next("wanted").await });
        let message = waits.await.unwrap_err().into_panic().downcast::<String>().unwrap();
        assert!(message.starts_with(&format!("{}:{line}:", file!())), "the line of the caller: {message}");
        assert!(message.ends_with("no event \"wanted\" came within 20s"), "{message}");
        assert_eq!(begin.elapsed().as_secs(), DEADLINE.as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn connecting_to_a_silent_server_times_out() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let answer = Client::try_connect(listener.local_addr().unwrap(), DEFAULT_PATH, "/", ()).await;
        assert_eq!(answer.err().unwrap(), "does not answer a client that connects to \"/\" within 20s");
    }
}
