//! A minimal Socket.IO client for tests: one namespace, over a WebSocket. Every wait has a deadline, so that a test fails instead of
//! hanging.

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::panic::Location;
use std::time::Duration;

use futures_util::{SinkExt, StreamExt};
use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use tokio::sync::{Mutex, MutexGuard, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_tungstenite::client_async;
use tokio_tungstenite::tungstenite::Message;

/// The time limit for a response or an event: far more than it needs on a busy machine.
const DEADLINE: Duration = Duration::from_secs(20);

/// A connected Socket.IO client. It answers pings while the test's runtime runs, and disconnects when dropped.
///
/// Payloads are JSON. The client sends one argument, or several with [`Args`]. A received event or acknowledgement yields its argument if
/// it has exactly one, and otherwise an array of its arguments. Events with binary data are ignored.
pub struct Client {
    out: mpsc::UnboundedSender<Out>,
    events: Mutex<Events>,
    task: JoinHandle<()>,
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

/// Encodes an event as a JSON array of its name and arguments.
fn encode_event(event: &str, data: impl Serialize) -> String {
    let mut parts = values(data);
    parts.insert(0, event.into());
    json!(parts).to_string()
}

/// An outgoing packet, with its payload as JSON.
enum Out {
    Event(String),
    /// An event that expects an acknowledgement.
    EventWithAck(String, oneshot::Sender<Value>),
    /// The acknowledgement of the event with this number.
    Ack(u64, String),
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
        let sent = self.out.send(Out::Ack(number, json!(values(data)).to_string()));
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
        let answer = Self::try_connect(addr, namespace, auth).await;
        answer.unwrap_or_else(|problem| panic!("the server at {addr} {problem}"))
    }

    /// Like [`connect_with`](Self::connect_with). If the server does not respond as a Socket.IO server, the outer error describes its
    /// behaviour.
    pub(crate) async fn try_connect(
        addr: SocketAddr,
        namespace: &str,
        auth: impl Serialize,
    ) -> Result<Result<Self, Value>, String> {
        let answer = timeout(DEADLINE, Self::open(addr, namespace, auth)).await;
        answer.unwrap_or_else(|_| {
            Err(format!("does not answer a client that connects to {namespace:?} within {DEADLINE:?}"))
        })
    }

    async fn open(
        addr: SocketAddr,
        namespace: &str,
        auth: impl Serialize,
    ) -> Result<Result<Self, Value>, String> {
        let stream = tokio::net::TcpStream::connect(addr).await;
        let stream = stream.map_err(|error| format!("does not accept connections: {error}"))?;
        let url = format!("ws://{addr}/socket.io/?EIO=4&transport=websocket");
        let opened = client_async(url, stream).await;
        let (mut socket, _) =
            opened.map_err(|error| format!("opens no WebSocket at /socket.io/: {error}"))?;
        let (out, mut outgoing) = mpsc::unbounded_channel();
        let (event, incoming) = mpsc::unbounded_channel();
        let (connected, answer) = oneshot::channel();
        let mut connection = Connection {
            namespace: if namespace == "/" { String::new() } else { format!("{namespace},") },
            auth: Some(json!(auth))
                .filter(|auth| !auth.is_null())
                .map_or_else(String::new, |it| it.to_string()),
            connected: Some(connected),
            event,
            out: out.clone(),
            pending_acks: HashMap::new(),
            last_ack_id: 0,
        };
        let task = tokio::spawn(async move {
            loop {
                let packet = tokio::select! {
                    Some(out) = outgoing.recv() => Some(connection.write(out)),
                    message = socket.next() => match message {
                        Some(Ok(Message::Text(packet))) => match connection.read(&packet) {
                            Ok(answer) => answer,
                            Err(Disconnected) => return,
                        },
                        Some(Ok(_)) => None,
                        // The connection is lost.
                        Some(Err(_)) | None => return,
                    },
                };
                if let Some(packet) = packet
                    && socket.send(Message::text(packet)).await.is_err()
                {
                    return;
                }
            }
        });
        let client = Self { out, events: Mutex::new(Events { incoming, skipped: VecDeque::new() }), task };
        match answer.await {
            Ok(answer) => Ok(answer.map(|()| client)),
            Err(_) => Err(format!("closes the connection of a client that connects to {namespace:?}")),
        }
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
            Err(_) => panic!("{caller}: no event {name:?} came within {DEADLINE:?}"),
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

/// The server has disconnected the client.
struct Disconnected;

/// Encodes and decodes a client's packets. It is dropped with the connection, which fails all pending waits.
struct Connection {
    /// The namespace prefix of packets; empty for `/`.
    namespace: String,
    auth: String,
    /// Receives the outcome of the Socket.IO handshake.
    connected: Option<oneshot::Sender<Result<(), Value>>>,
    event: mpsc::UnboundedSender<Event>,
    out: mpsc::UnboundedSender<Out>,
    /// The pending acknowledgements, by ack id.
    pending_acks: HashMap<u64, oneshot::Sender<Value>>,
    last_ack_id: u64,
}

impl Connection {
    fn write(&mut self, out: Out) -> String {
        let namespace = &self.namespace;
        match out {
            Out::Event(event) => format!("42{namespace}{event}"),
            Out::EventWithAck(event, ack) => {
                self.last_ack_id += 1;
                self.pending_acks.insert(self.last_ack_id, ack);
                format!("42{namespace}{}{event}", self.last_ack_id)
            }
            Out::Ack(number, data) => format!("43{namespace}{number}{data}"),
        }
    }

    /// Handles a packet, and returns the reply to send, if any.
    fn read(&mut self, packet: &str) -> Result<Option<String>, Disconnected> {
        // Engine.IO packet types: 0 is open, 2 is ping, and 4 is a Socket.IO packet, whose own type follows.
        let Some((kind, rest)) = packet.split_at_checked(if packet.starts_with('4') { 2 } else { 1 }) else {
            return Ok(None);
        };
        let rest = rest.strip_prefix(&*self.namespace).unwrap_or(rest);
        let digits = rest.find(|character: char| !character.is_ascii_digit()).unwrap_or(rest.len());
        let (number, json) = rest.split_at(digits);
        let (number, data) = (number.parse().ok(), serde_json::from_str(json).unwrap_or(Value::Null));
        match (kind, data) {
            ("0", _) => return Ok(Some(format!("40{}{}", self.namespace, self.auth))),
            ("2", _) => return Ok(Some("3".to_owned())),
            ("40", _) => self.answer(Ok(())),
            ("41", _) => return Err(Disconnected),
            ("42", Value::Array(mut parts)) if parts.first().is_some_and(Value::is_string) => {
                let name = parts.remove(0).as_str().unwrap_or_default().to_owned();
                // With replay, 0.2.0 servers append the message's offset for every client.
                parts.pop_if(|last| last["~"].is_string());
                let ack = Ack { number, out: self.out.clone() };
                let _ = self.event.send(Event { name, data: unwrap_single(parts), ack });
            }
            ("43", Value::Array(parts)) => {
                if let Some(ack) = number.and_then(|number| self.pending_acks.remove(&number)) {
                    // The receiver is gone if the future was dropped.
                    let _ = ack.send(unwrap_single(parts));
                }
            }
            ("44", reason) => self.answer(Err(reason)),
            _ => {}
        }
        Ok(None)
    }

    fn answer(&mut self, answer: Result<(), Value>) {
        if let Some(connected) = self.connected.take() {
            let _ = connected.send(answer);
        }
    }
}

/// Unwraps a single argument; any other count stays an array.
fn unwrap_single(mut parts: Vec<Value>) -> Value {
    if parts.len() == 1 { parts.remove(0) } else { Value::Array(parts) }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn other_events_do_not_prolong_a_wait() {
        let (out, _outgoing) = mpsc::unbounded_channel();
        let (event, incoming) = mpsc::unbounded_channel();
        let ack = out.clone();
        let task = tokio::spawn(async move {
            loop {
                let ack = Ack { number: None, out: ack.clone() };
                let _ = event.send(Event { name: "other".to_owned(), data: Value::Null, ack });
                sleep(Duration::from_secs(1)).await;
            }
        });
        let client = Client { out, events: Mutex::new(Events { incoming, skipped: VecDeque::new() }), task };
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
        let answer = Client::try_connect(listener.local_addr().unwrap(), "/", ()).await;
        assert_eq!(answer.err().unwrap(), "does not answer a client that connects to \"/\" within 20s");
    }
}
