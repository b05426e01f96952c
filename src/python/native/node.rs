//! A server or an emitter, with its queue and its forwarded requests.

use std::io::Write;
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, mpsc};
use std::time::Duration;

use bytes::Bytes;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use roomcast::bridge::{
    self, ClientRequest, Clients, Confirmation, Exchanges, Headers, Host, Launch, Options, Queue, Role,
    ServerEvents, SessionBacklog,
};
use tokio::runtime::Runtime;

use crate::cluster::ClusterNamespace;
use crate::failed;
use crate::namespace::{Backlog, JoinWindow, Namespace};

/// A forked child must neither use nor drop its parent's node.
#[pyclass(frozen)]
pub(crate) struct Node {
    runtime: &'static Runtime,
    queue: Arc<Queue>,
    launch: Mutex<Option<Launch>>,
    started: Arc<OnceLock<(Host, Arc<Exchanges>)>>,
    is_error_temporary: Arc<AtomicBool>,
    server_events: Arc<ServerEvents>,
    browsers: Arc<bridge::Browsers>,
    #[pyo3(get)]
    can_find_servers: bool,
    #[pyo3(get)]
    has_seeds: bool,
}

#[pymethods]
impl Node {
    /// Takes over `wake`, a socket in non-blocking mode, and writes a byte to it when there are messages.
    #[new]
    fn new(options: &str, is_emitter: bool, wake: u64) -> PyResult<Self> {
        let wake = adopt(wake);
        let options: Options = serde_json::from_str(options).map_err(failed)?;
        let queue = options.queue(move || _ = (&wake).write(&[0])).map_err(failed)?;
        bridge::log_to_queue(&queue, options.verbose);
        let role = if is_emitter { Role::Emitter } else { Role::Server };
        let mut launch = Launch::new(options, role, Arc::clone(&queue)).map_err(failed)?;
        Ok(Self {
            runtime: runtime()?,
            server_events: ServerEvents::new(&mut launch, &queue),
            queue,
            can_find_servers: launch.can_find_servers(),
            has_seeds: launch.has_seeds(),
            launch: Mutex::new(Some(launch)),
            started: Arc::default(),
            browsers: Arc::default(),
            is_error_temporary: Arc::default(),
        })
    }

    fn start(&self, id: u64, max_upload_bytes: usize) {
        let launch = self.launch.lock().unwrap_or_else(PoisonError::into_inner).take();
        let started = Arc::clone(&self.started);
        let is_temporary = Arc::clone(&self.is_error_temporary);
        self.run(id, async move {
            let host = launch.ok_or("the node has started before")?.start().await;
            let host = host
                .inspect_err(|error| is_temporary.store(Launch::is_temporary(&**error), Ordering::Relaxed))?;
            host.await_seed_function();
            let exchanges = Exchanges::accept(&host.node()?, Arc::clone(&host.queue), max_upload_bytes);
            let _ = started.set((host, exchanges));
            Ok(Vec::new())
        });
    }

    /// After a failed start: whether another attempt can succeed with the same settings.
    fn is_error_temporary(&self) -> bool {
        self.is_error_temporary.load(Ordering::Relaxed)
    }

    /// Supplies the seed function's result, or its error.
    fn set_seeds(&self, seeds: Vec<String>, error: Option<String>) -> PyResult<()> {
        self.host()?.set_seeds(error.map_or(Ok(seeds), |error| Err(std::io::Error::other(error))));
        Ok(())
    }

    fn awaits_cluster(&self) -> bool {
        self.host().is_ok_and(|host| host.awaits_cluster())
    }

    fn is_searching(&self) -> bool {
        self.host().is_ok_and(|host| host.is_searching())
    }

    /// Ends the request at the end of the search for the cluster, or at once with an error if too many handshakes wait.
    fn admit_handshake(&self, id: u64) -> PyResult<()> {
        let admitted = self.host()?.admit_handshake();
        self.run(id, async { admitted.await.map(|()| Vec::new()) });
        Ok(())
    }

    fn is_container(&self) -> bool {
        self.host().is_ok_and(|host| host.is_container())
    }

    fn has_no_servers(&self) -> PyResult<bool> {
        let _runtime = self.runtime.enter();
        Ok(self.host()?.has_no_servers())
    }

    fn link(&self, id: u64) -> PyResult<()> {
        let linked = self.host()?.linked();
        self.run(id, async { linked.await.map(|()| Vec::new()) });
        Ok(())
    }

    /// For an emitter. The result is the number of messages that were lost so far, or nothing after the timeout. With
    /// `is_renewed`, the timeout restarts while a server works through the backlog.
    fn flush(&self, id: u64, timeout_ms: u64, is_renewed: bool) -> PyResult<()> {
        let time = Duration::from_millis(timeout_ms);
        let flushed = self.host()?.flushed_within(time).map_err(failed)?;
        self.run(id, async move {
            let lost = if is_renewed {
                flushed.await
            } else {
                tokio::time::timeout(time, flushed).await.ok().flatten()
            };
            Ok(lost.map(|lost| lost.to_string().into_bytes()).unwrap_or_default())
        });
        Ok(())
    }

    /// Like a renewed `flush`, but the result is `skipped` if only servers are missing for which an earlier call has timed out.
    fn confirm_emit(&self, id: u64, timeout_ms: u64) -> PyResult<()> {
        let confirmed = self.host()?.confirmed(Duration::from_millis(timeout_ms)).map_err(failed)?;
        self.run(id, async move {
            Ok(match confirmed.await {
                (Confirmation::Complete, lost) => lost.to_string().into_bytes(),
                (Confirmation::TimedOut, _) => Vec::new(),
                (Confirmation::Skipped, _) => b"skipped".to_vec(),
            })
        });
        Ok(())
    }

    /// An error comes with the missing servers.
    fn flush_server(&self, id: u64, timeout_ms: u64) -> PyResult<()> {
        self.runtime.spawn(self.host()?.flush_server(id, Duration::from_millis(timeout_ms)));
        Ok(())
    }

    fn take_turn_to_recycle(&self, id: u64, settle_ms: u64) -> PyResult<()> {
        let turn = self.host()?.turn_to_recycle(Duration::from_millis(settle_ms)).map_err(failed)?;
        self.run(id, async {
            turn.await;
            Ok(Vec::new())
        });
        Ok(())
    }

    /// Announces that this server leaves. Each answer is the number of clients to close now.
    fn leave(&self, id: u64, clients: usize) -> PyResult<()> {
        let leave = self.host()?.leave(id, clients).map_err(failed)?;
        self.runtime.spawn(leave);
        Ok(())
    }

    fn drain(&self, id: u64) -> PyResult<()> {
        let drain = self.host()?.drain();
        self.run(id, async {
            drain.await;
            Ok(Vec::new())
        });
        Ok(())
    }

    /// Drains and blocks meanwhile, for a process that exits.
    fn drain_now(&self, py: Python<'_>) {
        let Ok(drain) = self.host().map(Host::drain) else { return };
        let (sender, drained) = mpsc::channel();
        self.runtime.spawn(async move {
            drain.await;
            sender.send(())
        });
        py.detach(move || _ = drained.recv());
    }

    /// Closes the socket that wakes Python.
    fn close(&self) {
        self.queue.end_wake_ups();
    }

    fn expect_take(&self) {
        self.queue.expect_take();
    }

    /// The next piece of a batch of messages: a JSON list of their headers, their payloads, and whether it is the last piece.
    fn take<'py>(&self, py: Python<'py>, is_first: bool) -> Option<(String, Vec<Bound<'py, PyBytes>>, bool)> {
        if is_first {
            self.queue.begin_batch();
        }
        let mut batch = Vec::new();
        self.queue.take(|records| {
            batch = std::mem::take(records);
            true
        });
        let mut headers = Vec::new();
        let mut payloads = Vec::new();
        for (header, payload) in bridge::records(&batch).flatten() {
            headers.push(if payloads.is_empty() { b'[' } else { b',' });
            headers.extend_from_slice(header);
            payloads.push(PyBytes::new(py, payload));
        }
        headers.push(b']');
        (!batch.is_empty()).then_some((
            String::from_utf8(headers).ok()?,
            payloads,
            self.queue.pieces_left() == 0,
        ))
    }

    fn open(&self, path: &str, server: &str, receiver: u32, is_binary: bool) -> PyResult<Namespace> {
        let _runtime = self.runtime.enter();
        let clients = Clients::open(self.host()?, path, server, receiver, is_binary).map_err(failed)?;
        Ok(Namespace { clients, runtime: self.runtime })
    }

    fn cluster(&self, path: &str) -> PyResult<ClusterNamespace> {
        let _runtime = self.runtime.enter();
        let ns = bridge::ClusterNamespace::open(self.host()?, path).map_err(failed)?;
        Ok(ClusterNamespace { ns, runtime: self.runtime })
    }

    fn listen(&self, path: &str, event: &str, handler: u32) -> PyResult<()> {
        self.server_events.listen(path, event, handler).map_err(failed)
    }

    fn begin_event(&self, event: u64) -> JoinWindow {
        let _runtime = self.runtime.enter();
        JoinWindow(self.server_events.begin(event))
    }

    /// `ack` is the result of the handler in JSON, or `None` if it has failed.
    fn answer_event(&self, event: u64, ack: Option<String>) {
        self.server_events
            .answer(event, ack.map(String::into_bytes).ok_or_else(|| "it raised an exception".into()));
    }

    fn backlog(&self, session: String) -> PyResult<Backlog> {
        Ok(Backlog(SessionBacklog::open(self.host()?, session).map_err(failed)?))
    }

    /// `None` if the server has stopped.
    fn session_table(&self) -> PyResult<Option<crate::rebalance::SessionTable>> {
        Ok(bridge::SessionTable::attach(self.host()?).map(crate::rebalance::SessionTable))
    }

    fn members(&self) -> PyResult<String> {
        Ok(self.host()?.members())
    }

    fn set_listening(&self, is_listening: bool) -> PyResult<()> {
        bridge::set_listening(&self.node()?, is_listening);
        Ok(())
    }

    fn count_deliveries(&self, batched: u64, single: u64) {
        if let Ok(node) = self.node() {
            bridge::count_deliveries(&node, batched, single);
        }
    }

    fn report_slow_path(&self, reason: &str, remedy: &str) {
        if let Ok(node) = self.node() {
            bridge::report_slow_path(&node, reason, remedy);
        }
    }

    fn upload_warning(&self, bytes: usize) -> PyResult<Option<String>> {
        Ok(bridge::upload_warning(
            &self.node()?,
            ("max_http_buffer_size", bytes),
            ("ROOMCAST_QUEUE_BYTES", self.queue.limit),
        ))
    }

    /// The session id that names this server. `token` is the parameter `t` of the handshake.
    fn name_session(&self, plain: &str, token: &str) -> PyResult<String> {
        let node = self.node()?;
        let id = format!("{plain}{}", bridge::name_session(&node, plain));
        bridge::begin_polls(&node, &id, token);
        Ok(id)
    }

    /// Whether a poll repeats the previous one. If that is not known yet, returns `None`, and the request `id` fails if it does.
    fn is_repeated_poll(&self, id: u64, session: &str, token: &str) -> Option<bool> {
        let Ok(node) = self.node() else { return Some(false) };
        let _runtime = self.runtime.enter();
        let checked = bridge::is_repeated_poll(&node, session, token);
        checked.map_err(|poll| poll.decide(id, Arc::clone(&self.queue))).ok()
    }

    /// Whether a session belongs to another server. `None` if no server of this cluster has named it.
    fn is_elsewhere(&self, session: &str) -> Option<bool> {
        bridge::is_elsewhere(&self.node().ok()?, session)
    }

    fn forward(
        &self,
        session: String,
        client: &str,
        method: String,
        uri: String,
        headers: Headers,
        body: &[u8],
    ) -> PyResult<u64> {
        let _runtime = self.runtime.enter();
        let client = bridge::ClientAddress::new(client, 0);
        let request =
            ClientRequest { session, client, method, uri, headers, body: Bytes::copy_from_slice(body) };
        self.exchanges()?.forward(&self.node()?, request).map_err(failed)
    }

    fn offer_to_browsers(&self) -> PyResult<()> {
        let _runtime = self.runtime.enter();
        self.node().map(|node| self.browsers.offer(&node))
    }

    /// A server that has stopped keeps every browser.
    fn find_browser(&self, cookie: &str) -> Option<u64> {
        self.node().map_or(Some(0), |node| bridge::Browsers::holder(&node, cookie))
    }

    /// The cookie is empty if the server has stopped.
    #[expect(clippy::needless_pass_by_value, reason = "PyO3 converts a list only into a vector")]
    fn place_browser(&self, cookie: &str, declined: Vec<u64>) -> (u64, String) {
        let _runtime = self.runtime.enter();
        self.node().map(|node| self.browsers.place(&node, cookie, &declined)).unwrap_or_default()
    }

    fn visit(&self, holder: u64, frames: &[u8]) -> PyResult<(u64, bool)> {
        let _runtime = self.runtime.enter();
        Ok(self.exchanges()?.visit(&self.node()?, holder, Bytes::copy_from_slice(frames)))
    }

    fn admit_visit(&self, exchange: u64) -> bool {
        self.exchanges().is_ok_and(|all| all.admit_visit(exchange))
    }

    /// The request fails unless this process holds the key.
    fn claim(&self, id: u64, key: &str) -> PyResult<()> {
        let _runtime = self.runtime.enter();
        let claim = self.host()?.claim(key).map_err(failed)?;
        self.run(id, async { claim.await.then(Vec::new).ok_or_else(|| "not held".into()) });
        Ok(())
    }

    /// `None` if the user has turned it off.
    #[cfg(target_os = "linux")]
    fn passing(&self) -> PyResult<Option<crate::passing::Passing>> {
        Ok(self
            .host()?
            .passing
            .clone()
            .map(|passing| crate::passing::Passing { runtime: self.runtime, passing }))
    }

    fn admit(&self, exchange: u64, session: &str, is_upgrade: bool) -> bool {
        self.exchanges().is_ok_and(|all| all.admit(exchange, session, is_upgrade))
    }

    fn respond(&self, exchange: u64, status: u16, headers: Headers, body: &[u8]) -> PyResult<()> {
        self.exchanges().map(|all| all.respond(exchange, status, headers, Bytes::copy_from_slice(body)))
    }

    fn confirm(&self, exchange: u64) -> PyResult<()> {
        self.exchanges().map(|all| all.confirm(exchange))
    }

    fn send(&self, exchange: u64, frames: &[u8]) -> PyResult<bool> {
        self.exchanges().map(|all| all.send(exchange, Bytes::copy_from_slice(frames)))
    }

    fn receive<'py>(&self, py: Python<'py>, exchange: u64) -> PyResult<Bound<'py, PyBytes>> {
        self.exchanges().map(|all| PyBytes::new(py, &all.receive(exchange)))
    }

    fn resume(&self, exchange: u64) -> PyResult<()> {
        self.exchanges().map(|all| all.resume(exchange))
    }

    fn hang_up(&self, exchange: u64) -> PyResult<()> {
        self.exchanges().map(|all| all.hang_up(exchange))
    }

    /// How long a client may take to confirm its last messages. 0 if the server has stopped.
    fn hang_up_seconds(&self) -> f64 {
        self.node().map_or(0.0, |node| bridge::hang_up_timeout(node.config()).as_secs_f64())
    }

    fn end(&self, exchange: u64) -> PyResult<()> {
        self.exchanges().map(|all| all.end(exchange))
    }
}

impl Node {
    fn started(&self) -> PyResult<&(Host, Arc<Exchanges>)> {
        self.started.get().ok_or_else(|| failed("the server has not started"))
    }

    fn host(&self) -> PyResult<&Host> {
        Ok(&self.started()?.0)
    }

    fn exchanges(&self) -> PyResult<&Arc<Exchanges>> {
        Ok(&self.started()?.1)
    }

    fn node(&self) -> PyResult<roomcast::Node> {
        self.host()?.until_left().ok_or_else(|| failed("the server has stopped"))
    }

    fn run(&self, id: u64, task: impl Future<Output = bridge::Result<Vec<u8>>> + Send + 'static) {
        let queue = Arc::clone(&self.queue);
        self.runtime.spawn(async move { queue.finish(id, task.await) });
    }
}

/// The runtime of this process. It is never dropped, because in a forked child that would wait for threads that do not exist.
fn runtime() -> PyResult<&'static Runtime> {
    // Only locked under the GIL, so never at a fork.
    static RUNTIME: Mutex<Option<(u32, &Runtime)>> = Mutex::new(None);
    let mut current = RUNTIME.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((_, runtime)) = current.filter(|(process, _)| *process == std::process::id()) {
        return Ok(runtime);
    }
    let runtime: &Runtime = Box::leak(Box::new(bridge::runtime()?));
    #[cfg(unix)]
    runtime.spawn(crate::signals::limit_delay());
    *current = Some((std::process::id(), runtime));
    Ok(runtime)
}

/// The operating system writes to all stream sockets alike.
#[expect(unsafe_code, reason = "Python has detached the socket, so nothing else owns it")]
fn adopt(socket: u64) -> TcpStream {
    #[cfg(unix)]
    return unsafe { std::os::fd::FromRawFd::from_raw_fd(socket as i32) };
    #[cfg(windows)]
    return unsafe { std::os::windows::io::FromRawSocket::from_raw_socket(socket as _) };
}
