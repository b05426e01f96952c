//! The lifecycle of a server or an emitter inside another language's process. Asynchronous functions run in its [runtime](super::runtime).

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::messages::{ClusterEvent, Message};
use super::seeds::Seeds;
use super::system::trim_memory;
#[cfg(target_os = "linux")]
use super::workers::passing::Passing;
use super::workers::scripts::Script;
use super::workers::{StartTurn, Worker, has_settings, ports, recycling, services};
use super::{Options, Queue, Result};
use crate::base::{parse, tasks};
use crate::engine::Engine;
use crate::engine::router::Pushes;
use crate::engine::router::flushes::Confirmation;
use crate::gossip::hosting::Hosting;
use crate::ingress::emitter::Emitter;
use crate::node::builder::Service;
use crate::node::error::StartError;
use crate::node::{Node, NodeBuilder};
use crate::peers::close::ExitKind;

/// How long an exiting process waits to notify the other servers that this one has stopped.
const STOP_TIMEOUT: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Server,
    Emitter,
}

type Prepare = Box<dyn FnOnce(&Node) -> Result<()> + Send>;

/// A host whose settings are read, and that has not started.
pub struct Launch {
    builder: NodeBuilder,
    role: Role,
    has_replay: bool,
    passes_websockets: bool,
    worker_keys: Vec<String>,
    script: Option<Script>,
    temp_dir: PathBuf,
    /// Seeds that do not count as settings.
    more_seeds: Vec<String>,
    seeds: Option<Arc<Seeds>>,
    queue: Arc<Queue>,
    /// Runs before the node has a link.
    pub(super) prepare: Prepare,
}

/// A server of the cluster, or an emitter.
pub struct Host {
    /// `None` once [`drain`](Self::drain) was called, which then owns the server and frees its port at the end.
    running: Mutex<Option<Node>>,
    weak: Box<dyn Fn() -> Option<Node> + Send + Sync>,
    /// Completes when the server has left. `None` before [`drain`](Self::drain) is called.
    leaving: Mutex<Option<oneshot::Receiver<()>>>,
    /// See [`report_events`].
    barriers: mpsc::Sender<oneshot::Sender<()>>,
    /// Outlives the server, because a flush can follow its drain.
    engine: Arc<Engine>,
    role: Role,
    seeds: Option<Arc<Seeds>>,
    worker: Option<Arc<Worker>>,
    pub queue: Arc<Queue>,
    /// `None` for an emitter, and if the user has turned it off.
    #[cfg(target_os = "linux")]
    pub passing: Option<Arc<Passing>>,
}

impl Launch {
    /// Reads the options and the environment.
    pub fn new(mut options: Options, role: Role, queue: Arc<Queue>) -> Result<Self> {
        let worker_keys = std::mem::take(&mut options.worker_keys);
        let script = options.script.take();
        let more_seeds = std::mem::take(&mut options.more_seeds);
        let temp_dir = options.variables.temp_dir();
        let has_replay = options.keep_missed;
        let passes_websockets = options.variables.passes_websockets()? && role == Role::Server;
        let seeds = options.has_seed_function.then(|| Seeds::new(Arc::clone(&queue)));
        let mut builder = options.into_builder()?;
        if let Some(seeds) = seeds.clone() {
            builder = builder.seed_function(move || Arc::clone(&seeds).look_up());
        }
        Ok(Self {
            builder,
            role,
            has_replay,
            passes_websockets,
            worker_keys,
            script,
            temp_dir,
            more_seeds,
            seeds,
            queue,
            prepare: Box::new(|_| Ok(())),
        })
    }

    /// Whether it has any way to find a server.
    pub fn can_find_servers(&self) -> bool {
        self.builder.has_seeds() || !self.worker_keys.is_empty()
    }

    /// Whether the user has said how it joins a cluster.
    pub fn has_settings(&self) -> bool {
        has_settings(&self.builder)
    }

    /// Whether it can find servers other than its sibling workers.
    pub fn has_seeds(&self) -> bool {
        self.builder.has_seeds()
    }

    /// Whether an error of [`start`](Self::start) can go away while the settings stay the same.
    pub fn is_temporary(error: &(dyn std::error::Error + 'static)) -> bool {
        error.downcast_ref().is_some_and(StartError::is_temporary)
    }

    /// Starts the host. A server waits until it is linked to the others, because its clients would otherwise miss their messages.
    pub async fn start(self) -> Result<Host> {
        let Self {
            mut builder,
            role,
            has_replay,
            passes_websockets,
            worker_keys,
            script,
            temp_dir,
            more_seeds,
            seeds,
            queue,
            prepare,
        } = self;
        let is_on_its_own = !has_settings(&builder);
        let warn = |error: &std::io::Error| {
            if is_on_its_own {
                tracing::warn!(%error, "this worker cannot find the others: set TMPDIR to a writable folder, or set ROOMCAST_SECRET, ROOMCAST_LISTEN and ROOMCAST_SEEDS");
            }
        };
        let mut turn = if worker_keys.is_empty() {
            None
        } else {
            StartTurn::take(&worker_keys, &temp_dir, &builder).await.inspect_err(warn).ok()
        };
        if let Some(turn) = &mut turn {
            builder = turn.configure(builder, role == Role::Emitter)?;
        }
        builder = builder.seeds(more_seeds);
        let ports = std::mem::take(&mut builder.ports);
        let node = match role {
            Role::Server => builder.start().await?,
            Role::Emitter => builder.start_as(true).await.inspect(super::late_origin::take)?,
        };
        let prepared = prepare(&node);
        let worker = turn.and_then(|turn| turn.register(&node).inspect_err(warn).ok());
        tasks::spawn(trim_memory(Arc::downgrade(&node.engine().router.budget)));
        let barriers = report_events(&node, &queue);
        let join = async {
            prepared.map_err(|error| StartError::Config(error.to_string()))?;
            if has_replay {
                node.engine().replay.keep().map_err(|reason| StartError::Config(reason.into()))?;
            }
            if role == Role::Emitter {
                return Ok(());
            }
            let inbound = Arc::clone(&queue);
            let _ = node.engine().links.congestion.set(Box::new(move || inbound.congestion()));
            let event_loop = Arc::clone(&queue);
            node.watch_event_loop(Box::new(move || event_loop.probe()));
            for port in &ports {
                let opening = ports::open(&node, worker.as_deref(), port.service, port.addr());
                opening.await.map_err(|error| port.error(&error))?;
                port.warn_if_ambiguous(&node);
            }
            if let Some(worker) = &worker {
                worker.meet_siblings(&node).await;
            }
            // A seed function cannot run while the binding waits for this start.
            if seeds.is_none() { node.contact_others().await } else { Ok(()) }
        };
        if let Err(error) = join.await {
            // This frees the port.
            node.stop().await;
            return Err(error.into());
        }
        if let Some(script) = script.filter(|_| is_on_its_own) {
            script.watch(&node, temp_dir);
        }
        let weak = Box::new(node.downgrade());
        let engine = Arc::clone(node.engine());
        #[cfg(target_os = "linux")]
        let passing = passes_websockets.then(|| Arc::new(Passing::start(&node, Arc::clone(&queue))));
        #[cfg(not(target_os = "linux"))]
        let _ = passes_websockets;
        let running = Mutex::new(Some(node));
        Ok(Host {
            running,
            weak,
            leaving: Mutex::default(),
            barriers,
            engine,
            role,
            seeds,
            worker,
            queue,
            #[cfg(target_os = "linux")]
            passing,
        })
    }
}

impl Host {
    /// The server, until it drains.
    pub fn node(&self) -> Result<Node> {
        Ok(self.running.lock().clone().ok_or("the server has stopped")?)
    }

    /// The server, until it has left. While it drains, it still forwards requests to the owners of their sessions.
    pub fn until_left(&self) -> Option<Node> {
        (self.weak)()
    }

    /// Waits until an emitter is linked to every server. Fails if it finds none within 10 s, and keeps trying then.
    pub fn linked(&self) -> impl Future<Output = Result<()>> + use<> {
        let emitter = self.emitter();
        async move {
            let Some(emitter) = emitter else { return Ok(()) };
            Ok(emitter.linked().await?)
        }
    }

    /// Whether it is certain that no server runs, so that an emitter's message has no recipients.
    pub fn has_no_servers(&self) -> bool {
        let (Some(worker), Ok(node)) = (&self.worker, self.node()) else { return false };
        node.engine().router.peers().iter().all(|peer| peer.link().is_none()) && worker.has_no_servers(&node)
    }

    /// `None` for a server, and once the emitter is closed.
    pub fn emitter(&self) -> Option<Emitter> {
        self.node().ok().filter(|_| self.role == Role::Emitter).map(|node| Emitter { node })
    }

    /// Supplies the result of the seed function.
    pub fn set_seeds(&self, result: std::io::Result<Vec<String>>) {
        if let Some(seeds) = &self.seeds {
            seeds.set(result);
        }
    }

    /// Makes [`awaits_cluster`](Self::awaits_cluster) apply to a server with a seed function, for a binding whose users do not open the
    /// web server's port themselves.
    pub fn await_seed_function(&self) {
        if let (Some(_), Role::Server, Ok(node)) = (&self.seeds, self.role, self.node()) {
            node.refuse_handshakes_until_ready();
        }
    }

    /// Whether Socket.IO handshakes get status 503, because this is a new container that is not ready yet.
    pub fn awaits_cluster(&self) -> bool {
        self.engine.awaits_cluster()
    }

    /// Whether this is a new server that still looks for its cluster, so that a handshake needs [`admit_handshake`](Self::admit_handshake).
    pub fn is_searching(&self) -> bool {
        self.engine.router.search.is_on()
    }

    /// Waits for the end of that search. Fails at once if too many handshakes wait.
    pub fn admit_handshake(&self) -> impl Future<Output = Result<()>> + use<> {
        let router = Arc::clone(&self.engine.router);
        async move {
            if router.search.admit_handshake().await {
                Ok(())
            } else {
                Err("too many handshakes wait".into())
            }
        }
    }

    /// Whether `ROOMCAST_CONTAINER` applies to this server.
    pub fn is_container(&self) -> bool {
        self.node().is_ok_and(|node| node.inner.discovery.hosting == Hosting::Container)
    }

    /// Why this server should not get clients now. `None` if it is ready.
    pub fn why_not_ready(&self) -> Option<String> {
        self.node().map_or_else(|error| Some(error.to_string()), |node| node.why_not_ready())
    }

    /// The members of the cluster as this server sees them, this server first, in JSON.
    pub fn members(&self) -> String {
        let members = self.node().map(|node| node.members()).unwrap_or_default().into_iter();
        let members =
            members.map(|it| json!({ "id": it.id.as_str(), "address": it.addr, "state": it.state.name() }));
        members.collect::<serde_json::Value>().to_string()
    }

    /// Serves status, metrics, probes and the dashboard. Returns the address.
    pub async fn serve_status(&self, address: &str) -> Result<String> {
        let address = match parse::own_addresses(address)[..] {
            [] => {
                let expected = "expected ip:port, like 127.0.0.1:9090 or [::1]:9090";
                return Err(format!("invalid status address {address:?}: {expected}").into());
            }
            [only] => only.to_string(),
            _ => address.to_owned(),
        };
        Ok(ports::open(&self.node()?, self.worker.as_deref(), Service::Status, &address).await?.to_string())
    }

    /// Reports a port or a socket path on which this worker serves clients, so that a merge of different services is noticed.
    /// Must be called in the runtime.
    pub fn report_port(&self, port: String) {
        if let (Some(worker), Ok(node)) = (&self.worker, self.node()) {
            services::report_port(&node, worker, port);
        }
    }

    /// Whether a listening socket of this process belongs to roomcast. `address` is `ip:port`, or `@` and an abstract name.
    pub fn is_own_listener(address: &str) -> bool {
        ports::is_own(address)
    }

    /// Flushes a server's messages so far, and then ends the request `id`. An error comes with the missing servers.
    pub fn flush_server(&self, id: u64, timeout: Duration) -> impl Future<Output = ()> + use<> {
        let flushed = self.engine.flushes.flush(timeout);
        let queue = Arc::clone(&self.queue);
        async move {
            let error = flushed.await.err();
            let missing: Vec<_> =
                error.iter().flat_map(|it| &it.missing).map(|it| it.node.as_str()).collect();
            let text = error.as_ref().map(ToString::to_string);
            queue.put(&Message::Done { answer_to: id, missing: &missing, failures: &[], error: text }, &[]);
        }
    }

    /// Whether any message to another server was lost.
    pub fn has_lost(&self) -> bool {
        self.engine.router.counters.lost[0].load(Ordering::Relaxed) > 0
    }

    /// Waits until the servers have an emitter's messages, or they are lost. Returns the number of messages that were lost so far.
    pub fn flushed(&self) -> Result<impl Future<Output = u64> + use<>> {
        let emitter = Emitter { node: self.node()? };
        Ok(async move { emitter.flush().await.map_or_else(|lost| lost.frames, |()| 0) })
    }

    /// Like [`flushed`](Self::flushed). `None` after a `period` in which no server has worked on the backlog.
    pub fn flushed_within(&self, period: Duration) -> Result<impl Future<Output = Option<u64>> + use<>> {
        let emitter = Emitter { node: self.node()? };
        Ok(async move {
            let is_flushed = emitter.node.engine().router.flushed_or_stuck(period).await;
            is_flushed.then(|| emitter.lost().map_or_else(|lost| lost.frames, |()| 0))
        })
    }

    /// The wait after a job's emit, which waits for a silent server only once. Also returns the number of messages that were lost so far.
    pub fn confirmed(&self, period: Duration) -> Result<impl Future<Output = (Confirmation, u64)> + use<>> {
        let emitter = Emitter { node: self.node()? };
        Ok(async move {
            let confirmation = emitter.node.engine().router.confirmed_unless_overdue(period).await;
            (confirmation, emitter.lost().map_or_else(|lost| lost.frames, |()| 0))
        })
    }

    /// Waits until this worker may be recycled: another server has been live for `settle_time`, and no sibling is being recycled.
    pub fn turn_to_recycle(&self, settle_time: Duration) -> Result<impl Future<Output = ()> + use<>> {
        let node = self.node()?;
        let worker = self.worker.clone();
        Ok(async move {
            tokio::select! {
                () = recycling::take_turn(&node, worker.as_deref(), settle_time) => {}
                () = node.until(|| node.is_draining()) => {}
            }
        })
    }

    /// Announces that this server leaves, and answers the request `id` with the size of each batch of clients when it is due.
    pub fn leave(&self, id: u64, clients: usize) -> Result<impl Future<Output = ()> + use<>> {
        let node = self.node()?;
        let queue = Arc::clone(&self.queue);
        Ok(async move {
            node.leave();
            node.forwarder().upgrades.end().await;
            let mut batches = node.client_slices(clients);
            while let Some(size) = batches.next().await {
                queue.put(
                    &Message::Answer { answer_to: id, failed: false, attachments: &[] },
                    size.to_string().as_bytes(),
                );
            }
            queue.finish(id, Ok(Vec::new()));
        })
    }

    /// Leaves the cluster when the other servers have received everything, then stops. Lost messages are reported as events.
    pub fn drain(&self) -> impl Future<Output = ()> + use<> {
        let running = self.running.lock().take();
        if let Some(server) = running.as_ref().filter(|_| self.role == Role::Server) {
            super::late_origin::offer(server);
        }
        let (left, leaving) = oneshot::channel();
        let earlier = self.leaving.lock().replace(leaving);
        let barriers = self.barriers.clone();
        async move {
            let _left = left;
            if let Some(earlier) = earlier {
                let _ = earlier.await;
            }
            let Some(running) = running else { return };
            running.drain().await;
            running.stop().await;
            drop(running);
            // The events of the last losses go ahead of the response, after which the process may exit.
            let (barrier, passed) = oneshot::channel();
            if barriers.send(barrier).await.is_ok() {
                let _ = passed.await;
            }
        }
    }

    /// For a process that exits: waits up to `limit` until the other servers have its log and all messages, and tells them that it stops.
    pub async fn stop(&self, limit: Duration, has_failed: bool) {
        let leaving = self.leaving.lock().take();
        if let Some(leaving) = leaving {
            match self.role {
                Role::Server => _ = timeout(limit, leaving).await,
                // Its drain ends by itself when no server makes progress.
                Role::Emitter => _ = leaving.await,
            }
        } else if let Ok(node) = self.node() {
            let router = &node.engine().router;
            router.rooms.routes.leave(&Pushes::new(router));
            match self.role {
                Role::Server => node.prepare_exit(limit).await,
                Role::Emitter => router.drained_or_stuck(limit).await,
            }
            node.inner.shut_down(if has_failed { ExitKind::Failed } else { ExitKind::Stopped });
            let _ = timeout(STOP_TIMEOUT, node.stop()).await;
        }
    }
}

/// Queues cluster events, and whether a newer process has this server's id. A barrier that is sent to the result is dropped once the
/// events before it are queued.
fn report_events(node: &Node, queue: &Arc<Queue>) -> mpsc::Sender<oneshot::Sender<()>> {
    let (sender, mut barriers) = mpsc::channel(1);
    let id = node.id().clone();
    let mut events = node.events();
    let mut is_displaced = node.engine().is_displaced.subscribe();
    let queue = Arc::clone(queue);
    tasks::spawn(async move {
        let report_events = async {
            loop {
                let event = tokio::select! {
                    biased;
                    event = events.recv() => event,
                    Some(_) = barriers.recv() => continue,
                };
                let Some(event) = event else { break };
                match ClusterEvent::of(&id, &event) {
                    // Applications repair losses, so they must hear of each one.
                    Some(lost @ ClusterEvent::Lost { .. }) => queue.put(&Message::Event(lost), &[]),
                    Some(event) => _ = queue.offer(&Message::Event(event), &[]),
                    None => {}
                }
            }
            drop(barriers);
        };
        let report_displacement = async {
            while is_displaced.changed().await.is_ok() {
                let displaced = *is_displaced.borrow_and_update();
                queue.put(&Message::Displaced { displaced }, &[]);
            }
        };
        tokio::join!(report_events, report_displacement);
    });
    sender
}
