//! The N-API addon of the npm package `roomcast`: starts a cluster server inside Node.js, and passes messages between its tasks and the
//! JavaScript thread.
//!
//! Each message is a record: the header and payload lengths (`u32`, little endian), the JSON header, and the payload. Records are batched
//! in one buffer, because each call between Rust and JavaScript costs a few microseconds. JavaScript is woken for the first record, and
//! then takes the whole queue.

mod native_watch;
mod seeds;

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use napi::bindgen_prelude::{Buffer, BufferSlice, Function};
use napi::threadsafe_function::{ThreadsafeFunction, ThreadsafeFunctionCallMode};
use napi::{Error, Result, Status};
use napi_derive::napi;
use parking_lot::Mutex;
use roomcast::bridge::{self, Connection, JsAdapter, JsQueue, RequestOrigin};
use roomcast::status::StatusServer;
use roomcast::{ClusterSecret, Emitter, Node, NodeBuilder, cli, parse};
use serde::Deserialize;
use serde_json::json;
use tokio::runtime::Runtime;
use tokio::sync::{oneshot, watch};
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use self::seeds::JsSeeds;

/// The runtime for all servers in this process. Never dropped: its threads end with the process.
static RUNTIME: LazyLock<std::io::Result<Runtime>> = LazyLock::new(|| {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(1).thread_name("roomcast").on_thread_start(never_interrupt).enable_all().build()
});
/// How long an exiting process waits to notify the other servers that this one has stopped.
const STOP_TIMEOUT: Duration = Duration::from_millis(200);
/// How much memory is retained for later messages instead of being freed, in bytes.
const RETAINED_BYTES: usize = 1 << 20;
/// How often [`trim_memory`] checks whether a burst of messages is over.
const BURST_PAUSE: Duration = Duration::from_secs(1);

/// Wakes JavaScript. Weak: it does not keep the process running.
type Wake = ThreadsafeFunction<(), (), (), Status, false, true>;

fn runtime() -> Result<&'static Runtime> {
    RUNTIME.as_ref().map_err(|error| failed(format!("failed to start the roomcast runtime: {error}")))
}

fn failed(reason: impl ToString) -> Error {
    Error::new(Status::GenericFailure, reason.to_string())
}

/// Keeps this thread from preempting the Node.js event loop when all cores are busy, because a preemption per message costs more than the
/// message. With a free core this changes nothing.
fn never_interrupt() {
    #[cfg(target_os = "linux")]
    // SAFETY: the call only reads the priority, which lives until it returns. If it fails, the thread keeps its usual scheduling. In musl,
    // the function `sched_setscheduler` does nothing, so this makes the system call directly.
    unsafe {
        libc::syscall(libc::SYS_sched_setscheduler, 0, libc::SCHED_BATCH, &0i32);
    }
}

/// The bounded message queue to JavaScript.
struct Queue {
    state: Mutex<Waiting>,
    /// The queue limit in bytes. Further messages are dropped, unless they are marked `must_deliver`.
    limit: usize,
}

#[derive(Default)]
struct Waiting {
    /// `None` once JavaScript expects nothing more.
    wake: Option<Wake>,
    records: Vec<u8>,
    /// How many messages were lost because the queue was full.
    lost: u64,
    /// Whether JavaScript has been woken, and has not taken the records yet.
    is_awake: bool,
    /// Pending event loop probes. They complete when JavaScript calls [`NativeNode::take`], which drops the senders.
    probes: Vec<oneshot::Sender<()>>,
}

impl Queue {
    fn wake(&self, waiting: &mut Waiting) {
        if !std::mem::replace(&mut waiting.is_awake, true)
            && let Some(wake) = &waiting.wake
        {
            wake.call((), ThreadsafeFunctionCallMode::NonBlocking);
        }
    }

    /// Probes whether the event loop is running.
    fn probe(&self) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        let mut waiting = self.state.lock();
        waiting.probes.retain(|probe| !probe.is_closed());
        waiting.probes.push(sender);
        self.wake(&mut waiting);
        receiver
    }

    /// Responds to the JavaScript request `id`, with an error if it failed.
    fn respond(&self, id: f64, error: Option<String>) {
        self.put(&json!({ "answerTo": id, "missing": [], "error": error }).to_string(), &[], true);
    }
}

impl JsQueue for Queue {
    fn put(&self, header: &str, payload: &[u8], must_deliver: bool) -> bool {
        let mut waiting = self.state.lock();
        if !must_deliver && waiting.records.len() + header.len() + payload.len() > self.limit {
            waiting.lost += 1;
            return false;
        }
        for part in [header.as_bytes(), payload] {
            // Header and payload lengths always fit into a `u32`.
            waiting.records.extend_from_slice(&u32::try_from(part.len()).unwrap_or(0).to_le_bytes());
        }
        waiting.records.extend_from_slice(header.as_bytes());
        waiting.records.extend_from_slice(payload);
        self.wake(&mut waiting);
        true
    }

    fn is_full(&self) -> bool {
        self.state.lock().records.len() > self.limit / 2
    }
}

/// The settings from JavaScript. A setting that is missing comes from its environment variable.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Options {
    cluster: Option<String>,
    id: Option<String>,
    listen: Option<String>,
    advertise: Option<String>,
    seeds: Option<Vec<String>>,
    /// Further seeds, which do not replace those of the environment.
    #[serde(default)]
    more_seeds: Vec<String>,
    /// Whether the seeds come from a function: see [`JsSeeds`].
    #[serde(default)]
    has_seed_function: bool,
    secret: Option<String>,
    also_accept: Option<Vec<String>>,
    memory_bytes: Option<usize>,
    max_frame_bytes: Option<usize>,
    client_memory_bytes: Option<usize>,
    max_namespaces: Option<usize>,
    /// Whether replay is on.
    #[serde(default)]
    keep_missed: bool,
    /// The memory limit of the replay log (option `keepMissed`), in bytes.
    missed_bytes: Option<usize>,
    /// The limit of the message queue to JavaScript, in bytes. Default is 64 MiB.
    queue_bytes: Option<usize>,
    /// Whether roomcast logs from the level `DEBUG` up, and not only warnings and errors.
    #[serde(default)]
    verbose: bool,
}

fn prepare(options: Options, wake: &Function<'_, (), ()>) -> Result<(NodeBuilder, Arc<Queue>)> {
    let level = if options.verbose { Level::DEBUG } else { Level::WARN };
    let log = tracing_subscriber::fmt()
        .with_max_level(level)
        .with_writer(std::io::stderr)
        .with_ansi(false)
        // Otherwise a task panics if it cannot write to the log, for example because the disk is full. That would end the membership.
        .log_internal_errors(false)
        .finish();
    // At `DEBUG`, the dependencies would log many lines per second.
    let shown = Targets::new().with_default(Level::WARN).with_target("roomcast", level);
    // Fails if another server in this process has set up the log before. Its level stays.
    let _ = log.with(shown).try_init();
    let replaced = [
        ("ROOMCAST_SEEDS", options.seeds.is_some() || options.has_seed_function),
        ("ROOMCAST_SECRET", options.secret.is_some()),
        ("ROOMCAST_SECRET_FILE", options.secret.is_some()),
        ("ROOMCAST_ALSO_ACCEPT", options.also_accept.is_some()),
        ("ROOMCAST_MEMORY_BYTES", options.memory_bytes.is_some()),
        ("ROOMCAST_MAX_FRAME_BYTES", options.max_frame_bytes.is_some()),
        ("ROOMCAST_CLIENT_MEMORY_BYTES", options.client_memory_bytes.is_some()),
        ("ROOMCAST_MISSED_MEMORY_BYTES", options.missed_bytes.is_some()),
    ];
    let replaced = replaced.into_iter().filter_map(|(name, is_replaced)| is_replaced.then_some(name));
    let mut builder = NodeBuilder::from_env_without(&replaced.collect::<Vec<_>>()).map_err(failed)?;
    builder = builder.seeds(options.seeds.unwrap_or_default()).seeds(options.more_seeds);
    if let Some(cluster) = options.cluster {
        builder = builder.cluster(cluster);
    }
    if let Some(id) = options.id {
        builder = builder.id(id);
    }
    if let Some(listen) = options.listen {
        builder = builder.listen(listen);
    }
    if let Some(advertise) = options.advertise {
        builder = builder.advertise(advertise);
    }
    if let Some(secret) = options.secret {
        builder = builder.secret(ClusterSecret::parse(&secret).map_err(failed)?);
    }
    for text in options.also_accept.unwrap_or_default() {
        let secrets = ClusterSecret::parse_all(&text, "the option alsoAccept").map_err(failed)?;
        builder = secrets.into_iter().fold(builder, NodeBuilder::also_accept);
    }
    let config = bridge::config(&mut builder);
    config.memory_bytes = options.memory_bytes.unwrap_or(config.memory_bytes);
    config.client_memory_bytes = options.client_memory_bytes.unwrap_or(config.client_memory_bytes);
    if let Some(bytes) = options.max_frame_bytes {
        bridge::set_max_frame_bytes(config, bytes).map_err(|expected| {
            failed(format!("invalid option maxFrameBytes: expected {expected}, not {bytes}"))
        })?;
    }
    config.max_namespaces = options.max_namespaces.unwrap_or(config.max_namespaces);
    config.missed.memory_bytes = options.missed_bytes.unwrap_or(config.missed.memory_bytes);
    let wake = wake.build_threadsafe_function::<()>().weak::<true>().build()?;
    let limit = options.queue_bytes.unwrap_or(64 << 20);
    let state = Mutex::new(Waiting { wake: Some(wake), ..Waiting::default() });
    Ok((builder, Arc::new(Queue { state, limit })))
}

/// Parses a byte size, like `64MiB`.
#[napi]
pub fn read_bytes(text: String) -> Option<f64> {
    parse::bytes(&text).map(|bytes| bytes as f64)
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

/// A server of the cluster, or an emitter.
#[napi]
pub struct NativeNode {
    /// `None` once [`drain`](Self::drain) was called, which then owns the server and frees its port at the end.
    running: Option<Running>,
    /// Returns the server until it has left. While it drains, it still forwards requests to the owners of their sessions.
    while_running: Box<dyn Fn() -> Option<Node> + Send>,
    /// Completes when the server has left. `None` before [`drain`](Self::drain) is called.
    leaving: Option<oneshot::Receiver<()>>,
    queue: Arc<Queue>,
    seeds: Option<Arc<JsSeeds>>,
}

struct Running {
    node: Node,
    emitter: Option<Emitter>,
    status: Vec<StatusServer>,
}

#[napi]
impl NativeNode {
    /// Starts a server or an emitter, with options in JSON. `wake` is called when messages are queued for [`take`](Self::take).
    #[napi(factory)]
    pub fn start(options: String, is_emitter: bool, wake: Function<'_, (), ()>) -> Result<Self> {
        let options: Options = serde_json::from_str(&options).map_err(failed)?;
        let replays = options.keep_missed && !is_emitter;
        let has_seed_function = options.has_seed_function;
        let (mut builder, queue) = prepare(options, &wake)?;
        let seeds = has_seed_function.then(|| JsSeeds::new(Arc::clone(&queue)));
        if let Some(seeds) = seeds.clone() {
            builder = builder.seed_function(move || Arc::clone(&seeds).look_up());
        }
        let (node, emitter) = if is_emitter {
            let (node, emitter) = runtime()?.block_on(bridge::start_emitter(builder)).map_err(failed)?;
            (node, Some(emitter))
        } else {
            (runtime()?.block_on(builder.start()).map_err(failed)?, None)
        };
        if replays {
            runtime()?.block_on(bridge::start_replay(&node)).map_err(failed)?;
        }
        if !is_emitter {
            let _runtime = runtime()?.enter();
            let event_loop = Arc::clone(&queue);
            bridge::set_event_loop_probe(&node, move || event_loop.probe());
        }
        runtime()?.spawn(trim_memory(bridge::memory(&node)));
        runtime()?.spawn(report_events(node.clone(), Arc::clone(&queue)));
        runtime()?.spawn(report_displacement(bridge::displaced(&node), Arc::clone(&queue)));
        // A seed function cannot run while this thread waits.
        if !is_emitter && !has_seed_function {
            runtime()?.block_on(bridge::bootstrap(&node)).map_err(failed)?;
        }
        let while_running = Box::new(bridge::while_running(&node));
        let running = Some(Running { node, emitter, status: Vec::new() });
        Ok(Self { running, while_running, leaving: None, queue, seeds })
    }

    fn node(&self) -> Result<&Node> {
        self.running.as_ref().map(|running| &running.node).ok_or_else(|| failed("the server has stopped"))
    }

    /// Responds to the request `id` when this emitter is linked to the servers, or with an error if it finds none within 10 s.
    #[napi]
    pub fn link(&self, id: f64) -> Result<()> {
        let emitter = self.running.as_ref().and_then(|running| running.emitter.clone());
        let queue = Arc::clone(&self.queue);
        runtime()?.spawn(async move {
            let linked = match emitter {
                Some(emitter) => bridge::linked(&emitter).await,
                None => Ok(()),
            };
            queue.respond(id, linked.err().map(|error| error.to_string()));
        });
        Ok(())
    }

    /// Responds to the request `id` when the servers have this emitter's messages, or with an error if any was lost.
    #[napi]
    pub fn flush(&self, id: f64) -> Result<()> {
        let emitter = self.running.as_ref().and_then(|running| running.emitter.clone());
        let emitter = emitter.ok_or_else(|| failed("the emitter is closed"))?;
        let queue = Arc::clone(&self.queue);
        runtime()?.spawn(async move {
            queue.respond(id, emitter.flush().await.err().map(|lost| lost.to_string()))
        });
        Ok(())
    }

    /// Moves all queued records into `memory`, and returns their length in bytes. If `memory` is too small, they stay in the queue.
    #[napi]
    pub fn take(&self, mut memory: BufferSlice<'_>) -> f64 {
        let mut waiting = self.queue.state.lock();
        waiting.probes.clear();
        let length = waiting.records.len();
        if let Some(memory) = memory.get_mut(..length) {
            memory.copy_from_slice(&waiting.records);
            waiting.records.clear();
            waiting.records.shrink_to(RETAINED_BYTES);
            waiting.is_awake = false;
            let lost = std::mem::take(&mut waiting.lost);
            drop(waiting);
            if lost > 0 {
                self.queue.put(&json!({ "lost": lost }).to_string(), &[], true);
            }
        }
        length as f64
    }

    /// Reports that the application's HTTP server listens, or has yet to.
    #[napi]
    pub fn set_listening(&self, is_listening: bool) {
        if let Ok(node) = self.node() {
            bridge::set_listening(node, is_listening);
        }
    }

    /// Releases the wake-up function of a server that has stopped.
    #[napi]
    pub fn end_wake_ups(&self) {
        self.queue.state.lock().wake = None;
    }

    /// The warning for a server whose clients may send messages of this size, if the cluster does not carry them.
    #[napi]
    pub fn upload_warning(&self, bytes: f64) -> Option<String> {
        bridge::upload_warning(
            self.node().ok()?,
            ("maxHttpBufferSize", bytes as usize),
            ("queueBytes", self.queue.limit),
        )
    }

    /// Counts a message that JavaScript could not read, in the metrics.
    #[napi]
    pub fn count_unreadable(&self) {
        self.node().iter().for_each(|node| bridge::count_unreadable(node));
    }

    /// The drain timeout, in milliseconds.
    #[napi]
    pub fn drain_timeout_ms(&self) -> Result<f64> {
        Ok(self.node()?.config().drain_timeout.as_millis() as f64)
    }

    /// The memory limit for all client backlogs, in bytes.
    #[napi]
    pub fn backlog_limit(&self) -> Result<f64> {
        Ok(self.node()?.config().client_memory_bytes as f64)
    }

    /// Reports the memory of all client backlogs, and the backlog size of each client that was evicted at the limit.
    #[napi]
    pub fn report_backlog(&self, bytes: f64, evicted: Vec<f64>) {
        if let Ok(node) = self.node() {
            bridge::report_backlog(node, bytes as usize, evicted.into_iter().map(|bytes| bytes as usize));
        }
    }

    /// Whether a server of version 0.1.0 is linked, or was a moment ago.
    #[napi]
    pub fn has_older(&self) -> bool {
        self.node().is_ok_and(bridge::has_older)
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
        let js_queue = Arc::<Queue>::clone(&self.queue);
        let opened = JsAdapter::open(self.node()?, &ns, &server, receiver, is_binary, has_replay, js_queue);
        let adapter = opened.map_err(failed)?;
        Ok(Namespace { adapter })
    }

    /// The suffix for a session id, which encodes this server as the owner. Empty if this server has stopped.
    #[napi]
    pub fn name_session(&self, id: String) -> String {
        self.node().map_or_else(|_| String::new(), |node| bridge::name_session(node, &id))
    }

    /// Whether a session id encodes another server as its owner.
    #[napi]
    pub fn is_elsewhere(&self, id: String) -> bool {
        (self.while_running)().is_some_and(|node| bridge::is_elsewhere(&node, &id))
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
                (self.while_running)().as_ref(),
                id,
                &head,
                body.to_vec(),
                origin,
            )),
        })
    }

    /// Forwards a raw WebSocket upgrade request.
    #[napi]
    pub fn ask_upgrade(
        &self,
        number: u32,
        id: String,
        address: String,
        port: u16,
        request: BufferSlice<'_>,
    ) -> Result<Detour> {
        let _runtime = runtime()?.enter();
        let origin = self.origin(number, &address, port);
        let node = (self.while_running)();
        Ok(Detour { forwarded: Some(bridge::forward_upgrade(node.as_ref(), id, request.to_vec(), origin)) })
    }

    fn origin(&self, number: u32, address: &str, port: u16) -> RequestOrigin {
        let client = address.parse().ok().map(|ip| SocketAddr::new(ip, port));
        RequestOrigin { number, client, js_queue: Arc::<Queue>::clone(&self.queue) }
    }

    /// Starts to accept connections that other servers forward. JavaScript gets a message with a socket descriptor for each.
    #[napi]
    pub fn take_requests(&self) -> Result<()> {
        let _runtime = runtime()?.enter();
        // A server that has stopped gets none.
        let Ok(node) = self.node() else { return Ok(()) };
        let queue = Arc::clone(&self.queue);
        bridge::take_requests(node, move |socket, client| {
            let (address, port) = (client.ip().to_string(), client.port());
            let header = json!({ "socket": socket, "address": address, "port": port });
            queue.put(&header.to_string(), &[], true);
        });
        Ok(())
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
        if let Some(function) = &self.seeds {
            function.set(error.map_or(Ok(seeds), |error| Err(std::io::Error::other(error))));
        }
    }

    /// Why this server should not get clients now. `None` if it is ready.
    #[napi]
    pub fn why_not_ready(&self) -> Option<String> {
        self.node().map_or_else(|error| Some(error.reason.clone()), Node::why_not_ready)
    }

    /// The members of the cluster as this server sees them, this server first, in JSON.
    #[napi]
    pub fn members(&self) -> String {
        let members = self.node().map(Node::members).unwrap_or_default();
        let member = |member: &roomcast::Member| json!({ "id": member.id.as_str(), "address": member.addr.to_string(), "state": member.state.name() });
        serde_json::Value::from(members.iter().map(member).collect::<Vec<_>>()).to_string()
    }

    /// Serves status, metrics, probes and the dashboard; returns the address.
    #[napi]
    pub fn serve_status(&mut self, address: String) -> Result<String> {
        let addresses = parse::own_addresses(&address);
        if addresses.is_empty() {
            return Err(failed(format!(
                "invalid status address {address:?}: expected ip:port, like 127.0.0.1:9090 or [::1]:9090"
            )));
        }
        let serving = roomcast::status::serve(self.node()?, &addresses[..]);
        let server = runtime()?.block_on(serving).map_err(failed)?;
        let address = server.local_addr().to_string();
        if let Some(running) = &mut self.running {
            running.status.push(server);
        }
        Ok(address)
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
    pub fn drain(&mut self, id: f64) -> Result<()> {
        let (running, queue) = (self.running.take(), Arc::clone(&self.queue));
        let (left, leaving) = oneshot::channel();
        self.leaving = Some(leaving);
        runtime()?.spawn(async move {
            let _left = left;
            if let Some(Running { node, emitter, status }) = running {
                if let Some(emitter) = emitter {
                    // Lost messages are also reported as events.
                    let _ = emitter.close().await;
                }
                node.drain().await;
                node.stop().await;
                drop(status);
                // The events of the last losses go ahead of the response, after which the process may exit.
                tokio::task::yield_now().await;
            }
            queue.respond(id, None);
        });
        Ok(())
    }

    /// Blocks until this emitter is linked to the servers, for at most `most_ms`. Returns whether it is linked. Called when the process
    /// exits.
    #[napi]
    pub fn link_now(&self, most_ms: u32) -> Result<bool> {
        let Some(emitter) = self.running.as_ref().and_then(|running| running.emitter.clone()) else {
            return Ok(true);
        };
        let linked = async { tokio::time::timeout(millis(most_ms), bridge::linked(&emitter)).await };
        Ok(matches!(runtime()?.block_on(linked), Ok(Ok(()))))
    }

    /// Blocks until the other servers have received everything, for at most `most_ms`, and notifies them that this one stops. Called when
    /// the process exits.
    #[napi]
    pub fn stop_now(&mut self, most_ms: u32, has_failed: bool) -> Result<()> {
        let leaving = self.leaving.take();
        let stop = async {
            if let Some(leaving) = leaving {
                let _ = tokio::time::timeout(millis(most_ms), leaving).await;
            } else if let Ok(node) = self.node() {
                let _ = tokio::time::timeout(millis(most_ms), bridge::flushed(node)).await;
                if has_failed {
                    bridge::fail(node);
                }
                let _ = tokio::time::timeout(STOP_TIMEOUT, node.stop()).await;
            }
        };
        runtime()?.block_on(stop);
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
    /// descriptor, so JavaScript must close its own handle. Without a descriptor, returns the descriptor of a socket for the data.
    #[napi]
    pub fn connect(&mut self, connection: Option<i32>, early: BufferSlice<'_>) -> Result<Option<i32>> {
        let _runtime = runtime()?.enter();
        let Some(forwarded) = &mut self.forwarded else { return Ok(None) };
        forwarded.connect(connection.map(duplicate), early.to_vec()).map_err(failed)
    }

    /// Aborts the forwarding.
    #[napi]
    pub fn end(&mut self) {
        self.forwarded = None;
    }
}

/// Duplicates the descriptor of a connection that JavaScript has open.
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
    adapter: Arc<JsAdapter>,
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
        let (mut records, mut errors) = (Bytes::copy_from_slice(records), Vec::new());
        while let Some((lengths, _)) = records.split_first_chunk::<8>() {
            let length = |at: usize| u32::from_le_bytes([0, 1, 2, 3].map(|byte| lengths[at + byte])) as usize;
            let (header, payload) = (length(0), length(4));
            if records.len() < 8 + header + payload {
                errors.push("truncated record".to_owned());
                break;
            }
            let mut record = records.split_to(8 + header + payload);
            let payload = record.split_off(8 + header);
            errors.extend(self.adapter.execute(&record[8..], &payload).err().map(|error| error.to_string()));
        }
        Ok(errors)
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

    /// Whether a server of 0.2.0 or older is linked.
    #[napi]
    pub fn needs_escape(&self) -> bool {
        self.adapter.needs_escape()
    }

    /// Begins the replay session of a socket. `field` is `auth.roomcast` in JSON.
    #[napi]
    pub fn session(&self, id: String, field: String) -> Result<Session> {
        let _runtime = runtime()?.enter();
        Ok(Session { session: self.adapter.session(&id, &field) })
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
    /// The version of the client protocol.
    #[napi(getter)]
    pub fn version(&self) -> u32 {
        self.session.version()
    }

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
    pub fn left(&self, room: String) -> bool {
        self.session.left(room)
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

/// Returns memory to the operating system after a burst of messages, or when a server that was cut off has received its backlog. By itself,
/// glibc keeps freed memory as long as any memory above it is in use.
async fn trim_memory(peak: impl Fn() -> Option<usize>) {
    let mut most = 0;
    while let Some(peak) = peak() {
        if most > RETAINED_BYTES && peak < most / 2 {
            #[cfg(all(target_os = "linux", target_env = "gnu"))]
            // SAFETY: `malloc_trim` may be called on any thread at any time.
            unsafe {
                libc::malloc_trim(0);
            }
            most = 0;
        }
        most = most.max(peak);
        tokio::time::sleep(BURST_PAUSE).await;
    }
}

/// Queues cluster events for JavaScript.
async fn report_events(node: Node, queue: Arc<Queue>) {
    let (id, mut events) = (node.id().clone(), node.events());
    drop(node);
    while let Some(event) = events.recv().await {
        if let Some((json, must_deliver)) = bridge::event_for_js(&id, &event) {
            queue.put(&json.to_string(), &[], must_deliver);
        }
    }
}

/// Notifies JavaScript when a newer process takes this server's id, and when it releases the id.
async fn report_displacement(mut is_displaced: watch::Receiver<bool>, queue: Arc<Queue>) {
    while is_displaced.changed().await.is_ok() {
        queue.put(&json!({ "displaced": *is_displaced.borrow_and_update() }).to_string(), &[], true);
    }
}
