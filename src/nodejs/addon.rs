//! The N-API addon of the npm package `roomcast`: starts a cluster server inside Node.js, and passes messages between its tasks and the
//! JavaScript thread.

mod native_keys;
mod native_log;
#[cfg(target_os = "linux")]
mod native_passing;
mod native_pipe;
mod native_rebalance;
#[cfg(unix)]
mod native_signals;
mod native_watch;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use napi::bindgen_prelude::{Buffer, BufferSlice, Function};
use napi::threadsafe_function::ThreadsafeFunctionCallMode;
use napi::{Error, Result, Status};
use napi_derive::napi;
use roomcast::bridge::{self, Connection, Host, Launch, Options, RequestOrigin, Role};
use roomcast::{Node, cli, parse};
use tokio::runtime::Runtime;

#[cfg(unix)]
pub use self::native_signals::limit_signal_delay;

/// The runtime for all servers in this process. Never dropped: its threads end with the process.
static RUNTIME: LazyLock<std::io::Result<Runtime>> = LazyLock::new(bridge::runtime);

fn runtime() -> Result<&'static Runtime> {
    RUNTIME.as_ref().map_err(|error| failed(format!("failed to start the roomcast runtime: {error}")))
}

fn failed(reason: impl ToString) -> Error {
    Error::new(Status::GenericFailure, reason.to_string())
}

fn take_into(queue: &bridge::Queue, mut memory: BufferSlice<'_>) -> f64 {
    let copy = |records: &mut Vec<u8>| {
        memory.get_mut(..records.len()).map(|to| to.copy_from_slice(records)).is_some()
    };
    queue.take(copy) as f64
}

/// Parses a byte size, like `64MiB`.
#[napi]
pub fn read_bytes(text: String) -> Option<f64> {
    parse::bytes(&text).map(|bytes| bytes as f64)
}

/// The value of a setting without quotes and whitespace. Empty if it is blank.
#[napi]
pub fn read_text(text: String) -> String {
    parse::plain(&text).to_owned()
}

/// The reason why servers would drop a server event, if any.
#[napi]
pub fn server_event_fault(name: String, is_list: bool, json: &[u8]) -> Option<String> {
    bridge::check_server_event(&name, is_list, json).err()
}

/// Hides the secrets in a text for an error message.
#[napi]
pub fn redact(text: String) -> String {
    bridge::redact(text)
}

/// Suggests the known name that is closest to an unknown one.
#[napi]
pub fn closest_name(name: String, known: Vec<String>) -> Option<String> {
    parse::closest(&name, known.iter().map(String::as_str)).map(str::to_owned)
}

/// Runs the `roomcast` command line with these arguments, and returns its exit code. Blocks the event loop meanwhile.
#[napi]
pub fn run_command(args: Vec<String>) -> u32 {
    let program = std::iter::once("roomcast".to_owned());
    cli::run(program.chain(args).map(Into::into)).into()
}

/// Calls `close`, which closes the listening socket with this descriptor. Returns the descriptors of the connections in its accept queue.
#[cfg(unix)]
#[napi]
pub fn close_listener(listener: i32, close: Function<'_, (), ()>) -> Result<Vec<i32>> {
    // A process without free descriptors could not accept those connections either.
    let listener = duplicate(listener);
    close.call(())?;
    Ok(listener.map(bridge::close_listener).unwrap_or_default())
}

/// A server of the cluster, or an emitter.
#[napi]
pub struct NativeNode {
    host: Host,
    has_settings: bool,
}

#[napi]
impl NativeNode {
    /// Starts a server or an emitter, with options in JSON. `wake` is called when messages are queued for [`take`](Self::take).
    #[napi(factory)]
    pub fn start(options: String, is_emitter: bool, wake: Function<'_, (), ()>) -> Result<Self> {
        let options: Options = serde_json::from_str(&options).map_err(failed)?;
        bridge::log_to_stderr(options.verbose);
        // Weak: it does not keep the process running.
        let wake = wake.build_threadsafe_function::<()>().weak::<true>().build()?;
        let wake = move || _ = wake.call((), ThreadsafeFunctionCallMode::NonBlocking);
        let role = if is_emitter { Role::Emitter } else { Role::Server };
        let queue = options.queue(wake).map_err(failed)?;
        let launch = Launch::new(options, role, queue).map_err(failed)?;
        let has_settings = launch.has_settings();
        Ok(Self { host: runtime()?.block_on(launch.start()).map_err(failed)?, has_settings })
    }

    fn node(&self) -> Result<Node> {
        self.host.node().map_err(failed)
    }

    /// Runs a task, and then responds to the request `id`.
    fn respond(
        &self,
        id: f64,
        task: impl Future<Output = bridge::Result<()>> + Send + 'static,
    ) -> Result<()> {
        let queue = Arc::clone(&self.host.queue);
        runtime()?.spawn(async move { queue.finish(id as u64, task.await.map(|()| Vec::new())) });
        Ok(())
    }

    /// Responds to the request `id` when this emitter is linked to the servers, or with an error if it finds none within 10 s.
    #[napi]
    pub fn link(&self, id: f64) -> Result<()> {
        self.respond(id, self.host.linked())
    }

    /// Responds to the request `id` when the servers have this emitter's messages, or with an error if any was lost.
    #[napi]
    pub fn flush(&self, id: f64) -> Result<()> {
        let emitter = self.host.emitter().ok_or_else(|| failed("the emitter is closed"))?;
        self.respond(id, async move { Ok(emitter.flush().await?) })
    }

    /// Responds to the request `id` when this server's messages so far are safe, or with an error and the missing servers.
    #[napi]
    pub fn flush_server(&self, id: f64, timeout_ms: f64) -> Result<()> {
        runtime()?.spawn(self.host.flush_server(id as u64, Duration::from_millis(timeout_ms as u64)));
        Ok(())
    }

    /// Whether any message to another server was lost.
    #[napi]
    pub fn has_lost(&self) -> bool {
        self.host.has_lost()
    }

    /// Moves the next piece of the queue into `memory`, and returns its length in bytes. If `memory` is too small, it stays in the queue.
    #[napi]
    pub fn take(&self, memory: BufferSlice<'_>) -> f64 {
        take_into(&self.host.queue, memory)
    }

    /// The number of pieces that JavaScript has to take without another wake-up.
    #[napi]
    pub fn pieces_left(&self) -> f64 {
        self.host.queue.pieces_left() as f64
    }

    /// Whether the user has said how this server joins a cluster.
    #[napi]
    pub fn has_settings(&self) -> bool {
        self.has_settings
    }

    /// Reports a port or a socket path on which this worker serves clients.
    #[napi]
    pub fn report_port(&self, port: String) -> Result<()> {
        let _runtime = runtime()?.enter();
        self.host.report_port(port);
        Ok(())
    }

    /// Reports that the application's HTTP server listens, or has yet to.
    #[napi]
    pub fn set_listening(&self, is_listening: bool) {
        if let Ok(node) = self.node() {
            bridge::set_listening(&node, is_listening);
        }
    }

    /// Releases the wake-up function of a server that has stopped.
    #[napi]
    pub fn end_wake_ups(&self) {
        self.host.queue.end_wake_ups();
    }

    /// The warning for a server whose clients may send messages of this size, if the cluster does not carry them.
    #[napi]
    pub fn upload_warning(&self, bytes: f64) -> Option<String> {
        bridge::upload_warning(
            &self.node().ok()?,
            ("maxHttpBufferSize", bytes as usize),
            ("ROOMCAST_QUEUE_BYTES", self.host.queue.limit),
        )
    }

    /// Counts a message that JavaScript could not read, in the metrics.
    #[napi]
    pub fn count_unreadable(&self) {
        if let Ok(node) = self.node() {
            bridge::count_unreadable(&node);
        }
    }

    /// Counts the broadcasts that were written to clients in batches, and by themselves.
    #[napi]
    pub fn count_deliveries(&self, batched: f64, single: f64) {
        if let Ok(node) = self.node() {
            bridge::count_deliveries(&node, batched as u64, single as u64);
        }
    }

    /// Reports why a busy room's broadcasts are not batched.
    #[napi]
    pub fn report_slow_path(&self, reason: String, remedy: String) {
        if let Ok(node) = self.node() {
            bridge::report_slow_path(&node, &reason, &remedy);
        }
    }

    /// The drain timeout, in milliseconds.
    #[napi]
    pub fn drain_timeout_ms(&self) -> Result<f64> {
        Ok(self.node()?.config().drain_timeout.as_millis() as f64)
    }

    /// The memory limit for messages to other servers, in bytes.
    #[napi]
    pub fn memory_bytes(&self) -> Result<f64> {
        Ok(self.node()?.config().memory_bytes as f64)
    }

    /// The memory limit of the queue, in bytes.
    #[napi]
    pub fn queue_bytes(&self) -> f64 {
        self.host.queue.limit as f64
    }

    /// The memory limit for all client backlogs, in bytes.
    #[napi]
    pub fn backlog_limit(&self) -> Result<f64> {
        Ok(self.node()?.config().client_memory_bytes as f64)
    }

    /// The same for clients that keep reading.
    #[napi]
    pub fn backlog_ceiling(&self, heap_bytes: f64) -> Result<f64> {
        Ok(bridge::backlog_ceiling(&self.node()?, heap_bytes as u64) as f64)
    }

    /// Reports the memory of all client backlogs, and the backlog size of each client that was evicted at the limit.
    #[napi]
    pub fn report_backlog(&self, bytes: f64, evicted: Vec<f64>) {
        if let Ok(node) = self.node() {
            bridge::report_backlog(&node, bytes as usize, evicted.into_iter().map(|bytes| bytes as usize));
        }
    }

    /// Adds a namespace of the Socket.IO server with the id `server`, whose parser may be binary. Messages for the namespace contain the
    /// number `receiver`. `has_replay` enables replay for reconnecting clients.
    #[napi]
    pub fn open(
        &self,
        ns: String,
        server: String,
        receiver: u32,
        is_binary: bool,
        has_replay: bool,
    ) -> Result<Namespace> {
        let queue = Arc::clone(&self.host.queue);
        queue.ask_for_first_take();
        let opened =
            bridge::Namespace::open(&self.node()?, &ns, &server, receiver, is_binary, has_replay, queue);
        let adapter = opened.map_err(failed)?;
        Ok(Namespace { adapter })
    }

    /// The suffix for a session id, which encodes this server as the owner. Empty if this server has stopped.
    #[napi]
    pub fn name_session(&self, id: String) -> String {
        self.node().map_or_else(|_| String::new(), |node| bridge::name_session(&node, &id))
    }

    /// Records the parameter `t` of a long-polling handshake.
    #[napi]
    pub fn begin_polls(&self, session: String, token: String) {
        if let Ok(node) = self.node() {
            bridge::begin_polls(&node, &session, &token);
        }
    }

    /// Whether a poll repeats the previous one. If that is not known yet, returns `null`, and the request `id` fails if it does.
    #[napi]
    pub fn is_repeated_poll(&self, id: f64, session: String, token: String) -> Result<Option<bool>> {
        let Some(node) = self.host.until_left() else { return Ok(Some(false)) };
        let _runtime = runtime()?.enter();
        let checked = bridge::is_repeated_poll(&node, &session, &token);
        Ok(checked.map_err(|poll| poll.decide(id as u64, Arc::clone(&self.host.queue))).ok())
    }

    /// Whether a session id encodes another server as its owner.
    #[napi]
    pub fn is_elsewhere(&self, id: String) -> bool {
        self.host.until_left().is_some_and(|node| bridge::is_elsewhere(&node, &id) == Some(true))
    }

    /// Forwards a request from the client with this address to the owner encoded in its session id. JavaScript receives the response as
    /// messages with `number`.
    #[napi]
    pub fn ask(
        &self,
        number: u32,
        id: String,
        address: String,
        port: u16,
        head: String,
        body: BufferSlice<'_>,
    ) -> Result<Detour> {
        let _runtime = runtime()?.enter();
        let origin = self.origin(number, &address, port);
        Ok(Detour {
            forwarded: Some(bridge::forward(
                self.host.until_left().as_ref(),
                id,
                &head,
                body.to_vec(),
                origin,
            )),
        })
    }

    /// Forwards a WebSocket upgrade request.
    #[napi]
    pub fn ask_upgrade(
        &self,
        number: u32,
        id: String,
        address: String,
        port: u16,
        head: String,
    ) -> Result<Detour> {
        let _runtime = runtime()?.enter();
        let origin = self.origin(number, &address, port);
        let node = self.host.until_left();
        Ok(Detour { forwarded: Some(bridge::forward_upgrade(node.as_ref(), id, &head, origin)) })
    }

    fn origin(&self, number: u32, address: &str, port: u16) -> RequestOrigin {
        let client = bridge::ClientAddress::new(address, port);
        RequestOrigin { number, client, queue: Arc::clone(&self.host.queue) }
    }

    /// The name of this server.
    #[napi]
    pub fn id(&self) -> Result<String> {
        Ok(self.node()?.id().to_string())
    }

    /// The address that other servers dial.
    #[napi]
    pub fn address(&self) -> Result<String> {
        Ok(self.node()?.advertise_addr().to_string())
    }

    /// Adds addresses at which to look for other servers. They replace those of the last call with the same `source`.
    #[napi]
    pub fn look_at(&self, source: String, addresses: Vec<String>) -> Result<()> {
        let addresses = addresses.iter().filter_map(|addr| addr.parse().ok());
        self.node()?.look_at(&source, addresses.collect());
        Ok(())
    }

    /// Supplies the seed function's result, or its error.
    #[napi]
    pub fn set_seeds(&self, seeds: Vec<String>, error: Option<String>) {
        self.host.set_seeds(error.map_or(Ok(seeds), |error| Err(std::io::Error::other(error))));
    }

    /// Whether Socket.IO handshakes get status 503, because this is a new container that is not ready yet.
    #[napi]
    pub fn awaits_cluster(&self) -> bool {
        self.host.awaits_cluster()
    }

    /// Whether this is a new server that still looks for its cluster.
    #[napi]
    pub fn is_searching(&self) -> bool {
        self.host.is_searching()
    }

    /// Responds to the request `id` at the end of that search, or at once with an error if too many handshakes wait.
    #[napi]
    pub fn admit_handshake(&self, id: f64) -> Result<()> {
        self.respond(id, self.host.admit_handshake())
    }

    /// Why this server should not get clients now. `None` if it is ready.
    #[napi]
    pub fn why_not_ready(&self) -> Option<String> {
        self.host.why_not_ready()
    }

    /// The members of the cluster as this server sees them, this server first, in JSON.
    #[napi]
    pub fn members(&self) -> String {
        self.host.members()
    }

    /// Serves status, metrics, probes and the dashboard; returns the address.
    #[napi]
    pub fn serve_status(&self, address: String) -> Result<String> {
        runtime()?.block_on(self.host.serve_status(&address)).map_err(failed)
    }

    /// Announces that this server leaves. Next, close its clients, then call [`drain`](Self::drain).
    #[napi]
    pub fn leave(&self) -> Result<()> {
        let _runtime = runtime()?.enter();
        self.node().iter().for_each(|node| node.leave());
        Ok(())
    }

    /// Leaves the cluster when the other servers have received everything, then stops. Responds to the request `id` at the end.
    #[napi]
    pub fn drain(&self, id: f64) -> Result<()> {
        let drain = self.host.drain();
        self.respond(id, async {
            drain.await;
            Ok(())
        })
    }

    /// Blocks until this emitter is linked to the servers, for at most `most_ms`. Returns whether it is linked. Called when the process
    /// exits.
    #[napi]
    pub fn link_now(&self, most_ms: u32) -> Result<bool> {
        let linked = async { tokio::time::timeout(millis(most_ms), self.host.linked()).await };
        Ok(matches!(runtime()?.block_on(linked), Ok(Ok(()))))
    }

    /// Blocks until the other servers have received everything, for at most `most_ms`, and notifies them that this one stops. Called when
    /// the process exits.
    #[napi]
    pub fn stop_now(&self, most_ms: u32, has_failed: bool) -> Result<()> {
        runtime()?.block_on(self.host.stop(millis(most_ms), has_failed));
        Ok(())
    }
}

/// A request or WebSocket that is being forwarded to the session's owner.
#[napi]
pub struct Detour {
    forwarded: Option<bridge::ForwardedRequest>,
}

#[napi]
impl Detour {
    /// Requests the next chunk of a long response.
    #[napi]
    pub fn more(&self) {
        self.forwarded.iter().for_each(bridge::ForwardedRequest::more);
    }

    /// Connects a client to its WebSocket. `early` holds the bytes that it sent after its request. Takes over the connection with this
    /// descriptor, so JavaScript must close its own handle.
    #[napi]
    pub fn connect(&mut self, connection: i32, early: BufferSlice<'_>) -> Result<()> {
        let _runtime = runtime()?.enter();
        let Some(forwarded) = &mut self.forwarded else { return Ok(()) };
        forwarded.connect(duplicate(connection), early.to_vec()).map_err(failed)
    }

    /// Ends a WebSocket when its client has read the last messages.
    #[napi]
    pub fn hang_up(&mut self) {
        self.forwarded.iter_mut().for_each(bridge::ForwardedRequest::hang_up);
    }

    /// Aborts the forwarding.
    #[napi]
    pub fn end(&mut self) {
        self.forwarded = None;
    }
}

/// Duplicates the descriptor of a socket that JavaScript has open.
#[cfg(unix)]
fn duplicate(connection: i32) -> std::io::Result<Connection> {
    // SAFETY: JavaScript calls this while it has the connection open.
    unsafe { std::os::fd::BorrowedFd::borrow_raw(connection) }.try_clone_to_owned()
}

#[cfg(not(unix))]
fn duplicate(_: i32) -> std::io::Result<Connection> {
    Err(std::io::ErrorKind::Unsupported.into())
}

fn millis(ms: u32) -> Duration {
    Duration::from_millis(ms.into())
}

/// A namespace of this server.
#[napi]
pub struct Namespace {
    adapter: Arc<bridge::Namespace>,
}

#[napi]
impl Namespace {
    /// Records that a room has a local client, since `since_us` or since now.
    #[napi]
    pub fn join(&self, room: String, since_us: Option<f64>) {
        self.adapter.join(&room, since_us.map(|since| since as u64));
    }

    /// Records that a room has no local clients any more.
    #[napi]
    pub fn leave(&self, room: String) {
        self.adapter.leave(&room);
    }

    /// Subscribes this server to a room's messages, including those of the last 200 ms.
    #[napi]
    pub fn hold(&self, room: String) {
        self.adapter.hold(&room);
    }

    /// The current time on the clock of this server, in microseconds.
    #[napi]
    pub fn now(&self) -> f64 {
        self.adapter.now_us() as f64
    }

    /// Sets the number of clients here. Returns the current time, as [`now`](Self::now).
    #[napi]
    pub fn set_clients(&self, clients: u32) -> f64 {
        self.adapter.set_clients(clients as usize) as f64
    }

    /// Whether the namespace may come into use.
    #[napi]
    pub fn admit_first_client(&self) -> bool {
        self.adapter.admit_first_client()
    }

    /// How many servers have the namespace, this one included.
    #[napi]
    pub fn servers(&self) -> u32 {
        u32::try_from(self.adapter.servers()).unwrap_or(u32::MAX)
    }

    /// Throws an error if other servers cannot accept a message with this header and payload length.
    #[napi]
    pub fn check(&self, header: String, payload_bytes: f64) -> Result<()> {
        self.adapter.check(header.as_bytes(), payload_bytes as usize).map_err(failed)
    }

    /// Executes a batch of records in order. Returns an error for each message that failed.
    #[napi]
    pub fn send(&self, records: &[u8]) -> Result<Vec<String>> {
        let _runtime = runtime()?.enter();
        // The records are copied once, and frames and responses share this copy.
        let batch = Bytes::copy_from_slice(records);
        let results = bridge::records(&batch).map(|record| {
            let (header, payload) = record.ok_or("truncated record")?;
            self.adapter.execute(header, &batch.slice_ref(payload))
        });
        Ok(results.filter_map(|result| Some(result.err()?.to_string())).collect())
    }

    /// The origin in the offsets of this adapter.
    #[napi]
    pub fn origin(&self) -> String {
        self.adapter.origin_name()
    }

    /// Reserves the number of the next replayable broadcast, which must then be published.
    #[napi]
    pub fn stamp(&self) -> f64 {
        self.adapter.stamp() as f64
    }

    /// Records a broadcast from a source without replay. An empty `rooms` means the whole namespace.
    #[napi]
    pub fn unkept(&self, rooms: Vec<String>) {
        self.adapter.unkept(&rooms);
    }

    /// Reports a message that other servers do not get: a broadcast to these rooms, or else a command.
    #[napi]
    pub fn unsent(&self, rooms: Option<Vec<String>>) -> Result<()> {
        let _runtime = runtime()?.enter();
        self.adapter.unsent(rooms.as_deref());
        Ok(())
    }

    /// Reports a broadcast to these rooms that the parser could not read.
    #[napi]
    pub fn unreadable(&self, rooms: Vec<String>) {
        self.adapter.unreadable(&rooms);
    }

    /// Begins the replay session of a socket. `field` is `auth.roomcast` in JSON. `None` if the client is served without replay.
    #[napi]
    pub fn session(&self, id: String, field: String) -> Result<Option<Session>> {
        let _runtime = runtime()?.enter();
        Ok(self.adapter.session(&id, &field).map(|session| Session { session }))
    }

    /// Removes the namespace from the cluster. It receives no more messages, but can still send.
    #[napi]
    pub fn close(&self) {
        self.adapter.close();
    }
}

/// The replay session of a socket: see [`bridge::ReplaySession`].
#[napi]
pub struct Session {
    session: bridge::ReplaySession,
}

/// A fully encoded event for one client.
#[napi(object)]
pub struct DirectRecord {
    /// The record's JSON header.
    pub head: String,
    /// The record's payload.
    pub payload: Buffer,
}

#[napi]
impl Session {
    /// Whether broadcasts to the whole namespace were gated at the start.
    #[napi]
    pub fn gated(&self) -> bool {
        self.session.is_gated
    }

    /// Reports that the client has received its CONNECT packet.
    #[napi]
    pub fn connected(&self) -> Option<Vec<DirectRecord>> {
        let records = self.session.connected()?.into_iter();
        Some(records.map(|(head, payload)| DirectRecord { head, payload: payload.to_vec().into() }).collect())
    }

    /// Reports that the connection handlers have ended.
    #[napi]
    pub fn admitted(&self) -> Option<Vec<DirectRecord>> {
        let records = self.session.admitted()?.into_iter();
        Some(records.map(|(head, payload)| DirectRecord { head, payload: payload.to_vec().into() }).collect())
    }

    /// The client is about to join rooms.
    #[napi]
    pub fn join(&self, rooms: Vec<String>, since_us: Option<f64>) {
        self.session.join(rooms, since_us.map(|since| since as u64));
    }

    /// The client is about to join rooms with a replay, which ends the request `id`. Returns the rooms that are gated.
    #[napi]
    pub fn rejoin(&self, id: f64, rooms: Vec<String>, since_ms: Option<f64>) -> Vec<String> {
        self.session.rejoin(id as u64, rooms, since_ms.map(|since| since as u64))
    }

    /// Reports that a join has been announced to the cluster.
    #[napi]
    pub fn joined(&self, rooms: Vec<String>) {
        self.session.joined(rooms);
    }

    /// The client leaves a room.
    #[napi]
    pub fn left(&self, room: String, last_broadcast: f64, is_disconnecting: bool) -> bool {
        self.session.left(room, last_broadcast as u64, is_disconnecting)
    }

    /// Takes the records that precede a disconnect.
    #[napi]
    pub fn take_held(&self, last_broadcast: f64) -> Vec<DirectRecord> {
        let records = self.session.take_held(last_broadcast as u64).into_iter();
        records.map(|(head, payload)| DirectRecord { head, payload: payload.to_vec().into() }).collect()
    }

    /// Reports that JavaScript has read one of the client's direct records.
    #[napi]
    pub fn read(&self) {
        self.session.read();
    }

    /// Reports a replayed message that the parser could not read.
    #[napi]
    pub fn unreadable(&self) {
        self.session.unreadable();
    }

    /// Returns flow control credit: this many bytes of direct records have reached the transport.
    #[napi]
    pub fn written(&self, bytes: f64) {
        self.session.written(bytes as usize);
    }

    /// Takes JavaScript's own broadcasts since the gates of these rooms opened.
    #[napi]
    pub fn take_local(&self, rooms: Vec<Option<String>>) -> Vec<DirectRecord> {
        let records = self.session.take_local(rooms).into_iter();
        records.map(|(head, payload)| DirectRecord { head, payload: payload.to_vec().into() }).collect()
    }

    /// Takes the control event with the tickets of new memberships.
    #[napi]
    pub fn take_new_tickets(&self) -> Option<DirectRecord> {
        let (head, payload) = self.session.take_new_tickets()?;
        Some(DirectRecord { head, payload: payload.to_vec().into() })
    }

    /// Ends the session, because the socket has disconnected.
    #[napi]
    pub fn close(&self) {
        self.session.close();
    }
}
