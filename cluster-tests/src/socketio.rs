//! A small Socket.IO client for tests: one namespace, over a WebSocket.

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

/// How long a server may take to answer, or an event to come: far more than it needs on a busy machine.
const DEADLINE: Duration = Duration::from_secs(20);

/// A connected client. It answers pings as long as the runtime of the test runs, and is disconnected when it is dropped.
///
/// Data is JSON. What the client sends is one value, or several in [`Args`]. What it gets is one value, or an array where an event or an
/// acknowledgement has not one value alone. Events with binary data are ignored.
pub struct Client {
    out: mpsc::UnboundedSender<Out>,
    events: Mutex<Events>,
    task: JoinHandle<()>,
}

/// Several values for an event or an acknowledgement, as the official client sends them with `socket.emit("reserve", "A1", "ann")`.
///
/// ```no_run
/// # async fn doc(ann: roomcast_testing::Client) {
/// use roomcast_testing::Args;
///
/// let is_reserved = ann.emit_with_ack("reserve", Args(("A1", "ann"))).await;
/// # }
/// ```
///
/// `Args(())` sends no value. Without `Args`, a tuple or a list is one value.
pub struct Args<T>(pub T);

/// The key of the object that [`Args`] are as JSON, until they are sent.
const ARGS: &str = "$roomcast_testing::Args";

impl<T: Serialize> Serialize for Args<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map([(ARGS, &self.0)])
    }
}

/// Data of a user as the values that are sent.
fn values(data: impl Serialize) -> Vec<Value> {
    let mut data = json!(data);
    match data.get_mut(ARGS).map(Value::take) {
        Some(Value::Array(several)) => several,
        Some(Value::Null) => Vec::new(),
        Some(one) => vec![one],
        None => vec![data],
    }
}

/// An event as JSON.
fn named(event: &str, data: impl Serialize) -> String {
    let mut parts = values(data);
    parts.insert(0, event.into());
    json!(parts).to_string()
}

/// What the client sends, as JSON.
enum Out {
    Event(String),
    /// An event whose acknowledgement is waited for.
    Question(String, oneshot::Sender<Value>),
    /// The acknowledgement of the event with this number.
    Ack(u64, String),
}

struct Event {
    name: String,
    data: Value,
    ack: Ack,
}

struct Events {
    coming: mpsc::UnboundedReceiver<Event>,
    /// Events that came while others were waited for, the oldest first.
    skipped: VecDeque<Event>,
}

/// Acknowledges an event of the server. Dropping it acknowledges nothing.
pub struct Ack {
    /// The number that the server gave the event; none if it waits for no acknowledgement.
    number: Option<u64>,
    out: mpsc::UnboundedSender<Out>,
}

impl Ack {
    /// Acknowledges the event.
    ///
    /// # Panics
    /// When the server waits for no acknowledgement, or the client is not connected any more.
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
    /// When the server does not answer as a Socket.IO server, or does not let the client in.
    pub async fn connect(addr: SocketAddr) -> Self {
        let refused = |reason| panic!("the server at {addr} does not let a client connect: {reason}");
        Self::connect_with(addr, "/", ()).await.unwrap_or_else(refused)
    }

    /// Connects to a namespace of a server, with what the official client has as `auth`; `()` is none.
    ///
    /// # Errors
    /// What the server says to a client that it does not let in, for example `{"message": "Invalid namespace"}`.
    ///
    /// # Panics
    /// When the server does not answer as a Socket.IO server within 20 s.
    pub async fn connect_with(
        addr: SocketAddr,
        namespace: &str,
        auth: impl Serialize,
    ) -> Result<Self, Value> {
        let answer = Self::try_connect(addr, namespace, auth).await;
        answer.unwrap_or_else(|problem| panic!("the server at {addr} {problem}"))
    }

    /// Like [`connect_with`](Self::connect_with). If the server does not answer as a Socket.IO server, the error says what it does instead.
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
        let (event, coming) = mpsc::unbounded_channel();
        let (connected, answer) = oneshot::channel();
        let mut connection = Connection {
            namespace: if namespace == "/" { String::new() } else { format!("{namespace},") },
            auth: Some(json!(auth))
                .filter(|auth| !auth.is_null())
                .map_or_else(String::new, |it| it.to_string()),
            connected: Some(connected),
            event,
            out: out.clone(),
            questions: HashMap::new(),
            last_question: 0,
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
        let client = Self { out, events: Mutex::new(Events { coming, skipped: VecDeque::new() }), task };
        match answer.await {
            Ok(answer) => Ok(answer.map(|()| client)),
            Err(_) => Err(format!("closes the connection of a client that connects to {namespace:?}")),
        }
    }

    /// Emits an event.
    ///
    /// # Panics
    /// When the client is not connected any more.
    #[track_caller]
    pub fn emit(&self, event: &str, data: impl Serialize) -> impl Future<Output = ()> {
        let caller = Location::caller();
        async move { self.send(caller, event, Out::Event(named(event, data))) }
    }

    /// Emits an event, and returns what the server acknowledges.
    ///
    /// # Panics
    /// When the server acknowledges nothing for 20 s, or the connection is lost.
    #[track_caller]
    pub fn emit_with_ack(&self, event: &str, data: impl Serialize) -> impl Future<Output = Value> {
        let caller = Location::caller();
        async move {
            let (ack, acked) = oneshot::channel();
            self.send(caller, event, Out::Question(named(event, data), ack));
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

    /// The data of the next event of a name. Other events wait until they are asked for.
    ///
    /// # Panics
    /// When none comes for 20 s, or the connection is lost.
    #[track_caller]
    pub fn next(&self, event: &str) -> impl Future<Output = Value> {
        let next = self.next_with_ack(event);
        async { next.await.0 }
    }

    /// As [`next`](Self::next), for an event that the server wants to be acknowledged.
    ///
    /// # Panics
    /// As `next` does.
    #[track_caller]
    pub fn next_with_ack(&self, event: &str) -> impl Future<Output = (Value, Ack)> {
        let caller = Location::caller();
        async move {
            let (_, _, Event { data, ack, .. }) = self.take(caller, event).await;
            (data, ack)
        }
    }

    /// Checks that no event of a name comes before another event, `last`; returns the data of `last`.
    ///
    /// Have `last` emitted by the server that the unwanted event would come from, and after it: events of one server come in order.
    ///
    /// # Panics
    /// When the event has come, when `last` does not come for 20 s, or the connection is lost.
    #[track_caller]
    pub fn expect_none(&self, event: &str, last: &str) -> impl Future<Output = Value> {
        let caller = Location::caller();
        async move {
            let (events, place, last_event) = self.take(caller, last).await;
            if let Some(Event { data, .. }) = events.skipped.iter().take(place).find(|it| it.name == event) {
                panic!("{caller}: the event {event:?} came before {last:?}, with {data}");
            }
            last_event.data
        }
    }

    /// The next event of any name, and its data; none when the connection is lost.
    pub(crate) async fn any(&self) -> Option<(String, Value)> {
        self.events.lock().await.coming.recv().await.map(|event| (event.name, event.data))
    }

    fn send(&self, caller: &Location<'_>, event: &str, out: Out) {
        let is_sent = self.out.send(out).is_ok();
        assert!(is_sent, "{caller}: the client has lost its connection, and cannot emit {event:?}");
    }

    /// Waits for an event of a name. Returns the other events, how many of them came before it, and the event.
    async fn take(&self, caller: &Location<'_>, name: &str) -> (MutexGuard<'_, Events>, usize, Event) {
        // One limit for all: other events must not prolong it.
        let taken = timeout(DEADLINE, async {
            let mut events = self.events.lock().await;
            let (place, event) = events.take(name).await?;
            Some((events, place, event))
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
    /// Waits for an event of a name. Returns how many that were not asked for came before it, and the event; none when the connection is
    /// lost.
    async fn take(&mut self, name: &str) -> Option<(usize, Event)> {
        let place = self.skipped.iter().position(|event| event.name == name);
        if let Some((place, event)) = place.and_then(|place| Some((place, self.skipped.remove(place)?))) {
            return Some((place, event));
        }
        loop {
            match self.coming.recv().await? {
                event if event.name == name => return Some((self.skipped.len(), event)),
                other => self.skipped.push_back(other),
            }
        }
    }
}

/// The server has disconnected the client.
struct Disconnected;

/// Makes and reads the packets of a client. Dropped with the connection, which ends what waits for it.
struct Connection {
    /// As packets have it: empty for `/`.
    namespace: String,
    auth: String,
    /// Told whether the server lets the client in.
    connected: Option<oneshot::Sender<Result<(), Value>>>,
    event: mpsc::UnboundedSender<Event>,
    out: mpsc::UnboundedSender<Out>,
    /// Events whose acknowledgement is waited for, by number.
    questions: HashMap<u64, oneshot::Sender<Value>>,
    last_question: u64,
}

impl Connection {
    fn write(&mut self, out: Out) -> String {
        let namespace = &self.namespace;
        match out {
            Out::Event(event) => format!("42{namespace}{event}"),
            Out::Question(event, ack) => {
                self.last_question += 1;
                self.questions.insert(self.last_question, ack);
                format!("42{namespace}{}{event}", self.last_question)
            }
            Out::Ack(number, data) => format!("43{namespace}{number}{data}"),
        }
    }

    /// Reads a packet; returns what the client has to send for it.
    fn read(&mut self, packet: &str) -> Result<Option<String>, Disconnected> {
        // Packets of Engine.IO: 0 opens, 2 is a ping, 4 is a packet of Socket.IO, whose type follows.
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
                // Servers of 0.2.0 add the offset of a kept message for every client.
                parts.pop_if(|last| last["~"].is_string());
                let ack = Ack { number, out: self.out.clone() };
                let _ = self.event.send(Event { name, data: one(parts), ack });
            }
            ("43", Value::Array(parts)) => {
                if let Some(question) = number.and_then(|number| self.questions.remove(&number)) {
                    // Nobody waits any more if the future was dropped.
                    let _ = question.send(one(parts));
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

/// One value as it is, others as an array.
fn one(mut parts: Vec<Value>) -> Value {
    if parts.len() == 1 { parts.remove(0) } else { Value::Array(parts) }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn other_events_do_not_prolong_a_wait() {
        let (out, _outgoing) = mpsc::unbounded_channel();
        let (event, coming) = mpsc::unbounded_channel();
        let ack = out.clone();
        let task = tokio::spawn(async move {
            loop {
                let ack = Ack { number: None, out: ack.clone() };
                let _ = event.send(Event { name: "other".to_owned(), data: Value::Null, ack });
                sleep(Duration::from_secs(1)).await;
            }
        });
        let client = Client { out, events: Mutex::new(Events { coming, skipped: VecDeque::new() }), task };
        let (begin, line) = (Instant::now(), line!() + 1);
        let waits = tokio::spawn(async move { client.next("wanted").await });
        let words = waits.await.unwrap_err().into_panic().downcast::<String>().unwrap();
        assert!(words.starts_with(&format!("{}:{line}:", file!())), "the line of the caller: {words}");
        assert!(words.ends_with("no event \"wanted\" came within 20s"), "{words}");
        assert_eq!(begin.elapsed().as_secs(), DEADLINE.as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_that_says_nothing_is_not_waited_for() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let answer = Client::try_connect(listener.local_addr().unwrap(), "/", ()).await;
        assert_eq!(answer.err().unwrap(), "does not answer a client that connects to \"/\" within 20s");
    }
}
