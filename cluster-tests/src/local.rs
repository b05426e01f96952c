//! The backend that runs a user's servers in the test process, in real time. Each server has its own runtime, which is shut down when the
//! server is killed and blocked while it is frozen.

use std::collections::HashMap;
use std::fmt::Debug;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt;
use roomcast::connections::Connections;
use roomcast::{ClusterSecret, Config, Node};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::agent::{Agent, Answer, Ask, Recorder, id};
use crate::backend::{Backend, Configure};
use crate::event_log::EventLog;
use crate::history::{Entry, What};
use crate::network::Rule;
use crate::relay::Relay;
use crate::runtime::Background;
use crate::socketio::reconnecting::Addresses;

/// How long a server may take to start or to leave.
const SERVER_TIME: Duration = Duration::from_secs(40);

/// How often a wait looks at a server.
const PAUSE: Duration = Duration::from_millis(2);

/// The address on which a server accepts clients, and the task of its function if that runs until the shutdown.
type Started = (SocketAddr, Option<JoinHandle<()>>);
type Start = dyn Fn(Node) -> Pin<Box<dyn Future<Output = Started> + Send>> + Send + Sync;

/// Starts a user's server on a node.
#[derive(Clone)]
pub(crate) struct Program(Arc<Start>);

impl Program {
    /// A function that spawns the server, and returns its address.
    pub(crate) fn spawning<R: Future<Output = SocketAddr> + Send + 'static>(
        serve: impl FnOnce(Node) -> R + Clone + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(move |node| Box::pin(serve.clone()(node).map(|addr| (addr, None)))))
    }

    /// A function that awaits `roomcast::serve`.
    pub(crate) fn whole<R: Future<Output = Result<(), impl Debug>> + Send + 'static>(
        run: impl FnOnce(Node, TcpListener) -> R + Clone + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(move |node| {
            let run = run.clone();
            Box::pin(async move {
                let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
                let addr = listener.local_addr().expect("it is bound");
                let running = run(node.clone(), listener);
                let task = tokio::spawn(async { running.await.expect("the server's function has failed") });
                while !node.is_served() {
                    assert!(
                        !task.is_finished(),
                        "the server's function has ended, but has to await `roomcast::serve`"
                    );
                    sleep(PAUSE).await;
                }
                (addr, Some(task))
            })
        }))
    }
}

pub(crate) struct Local {
    program: Program,
    pub(crate) addresses: Addresses,
    configure: Configure,
    secret: ClusterSecret,
    relay: Relay,
    hosts: Vec<String>,
    running: Vec<Option<Running>>,
    event_log: EventLog,
}

struct Running {
    /// Has a single thread, so that one blocking task stalls it.
    runtime: Background,
    agent: Agent,
    /// Where its clients connect.
    addr: SocketAddr,
    task: Option<JoinHandle<()>>,
    /// Set while the server is frozen. Dropping it unblocks the runtime.
    hold: Option<Sender<()>>,
}

impl Local {
    pub(crate) fn new(servers: usize, configure: Configure, program: Program) -> Self {
        Self {
            program,
            addresses: Addresses::default(),
            configure,
            secret: ClusterSecret::generate().expect("the system has random numbers"),
            relay: Relay::new(servers, 1),
            hosts: Vec::new(),
            running: (0..servers).map(|_| None).collect(),
            event_log: EventLog::begin(),
        }
    }

    fn server(&mut self, server: usize) -> &mut Running {
        self.running[server].as_mut().unwrap_or_else(|| panic!("server {server} does not run"))
    }

    fn end(&mut self, server: usize) {
        self.relay.silence(server);
        self.addresses.send_modify(|running| _ = running.remove(&server));
        if let Some(Running { runtime, agent, hold, .. }) = self.running[server].take() {
            drop(hold);
            let _on = runtime.enter();
            drop(agent);
        }
    }
}

#[async_trait(?Send)]
impl Backend for Local {
    async fn start(&mut self, server: usize, servers: usize) {
        let mut config = Config::default();
        (self.configure)(&mut config);
        // Only running servers are seeds, so the first server does not wait for any.
        let seeds = (0..servers).filter(|seed| *seed == server || self.running[*seed].is_some());
        let mut builder = Node::builder()
            .id(id(server))
            .secret(self.secret.clone())
            .listen("127.0.0.1:0")
            .advertise(self.relay.address(server))
            .seeds(seeds.map(|seed| self.relay.address(seed)))
            .config(config);
        if let Some(host) = self.hosts.get(server) {
            builder = builder.failure_domain(host);
        }
        let runtime = Background::new();
        let (event_log, added, Program(serve)) =
            (self.event_log.clone(), self.event_log.clone(), self.program.clone());
        let attach = self.relay.attach_later(server);
        let (started, start) = oneshot::channel();
        runtime.spawn(async move {
            let node = builder.start().await.expect("a node starts on loopback");
            attach(node.local_addr());
            node.ignore_signals();
            let recorder = Recorder {
                run: (server, node.incarnation().0),
                now: Arc::new(move || event_log.now()),
                add: Arc::new(move |entry| added.add(entry)),
            };
            let agent = Agent::new(node.clone(), recorder);
            let _ = started.send((agent, serve(node).await));
        });
        let (agent, (addr, task)) = match timeout(SERVER_TIME, start).await {
            Ok(Ok(started)) => started,
            Ok(Err(_)) => panic!("server {server} did not start: its function panicked, see above"),
            Err(_) => panic!(
                "server {server} did not start within {SERVER_TIME:?}: its function has to return the address, and to serve in a task. With `Cluster::serve`, it has to await `roomcast::serve` instead"
            ),
        };
        self.addresses.send_modify(|running| _ = running.insert(server, addr));
        self.running[server] = Some(Running { runtime, agent, addr, task, hold: None });
    }

    fn kill(&mut self, server: usize) {
        self.event_log.record((server, 0), What::Killed);
        self.end(server);
    }

    async fn leave(&mut self, server: usize) {
        self.event_log.record((server, 0), What::Leaving);
        let running = self.server(server);
        let leaving = running.runtime.spawn(shut_down(running.agent.node().clone(), running.task.take()));
        match timeout(SERVER_TIME, leaving).await {
            Ok(Ok(true)) => {}
            Ok(_) => panic!("the function of server {server} has failed, see above"),
            Err(_) => panic!(
                "server {server} did not leave within {SERVER_TIME:?}: `before_drain` and the code after `serve` have to end without a signal"
            ),
        }
        self.end(server);
        self.event_log.record((server, 0), What::Left);
    }

    fn freeze(&mut self, server: usize) {
        let (hold, held) = channel::<()>();
        let running = self.server(server);
        // Blocks the runtime's only thread.
        running.runtime.spawn(async move { held.recv().is_err() });
        running.hold = Some(hold);
    }

    fn thaw(&mut self, server: usize) {
        self.server(server).hold = None;
    }

    fn rule(&mut self, from: usize, to: usize, rule: &Rule) {
        self.relay.rule(from, to, rule.clone());
    }

    fn readdress(&mut self, server: usize) {
        self.relay.readdress(server);
    }

    fn place(&mut self, hosts: &[String]) {
        let mut addresses = HashMap::new();
        for (server, host) in hosts.iter().enumerate() {
            let next = Ipv4Addr::from_bits(Ipv4Addr::LOCALHOST.to_bits() + addresses.len() as u32);
            self.relay.move_to(server, (*addresses.entry(host).or_insert(next)).into());
        }
        self.hosts = hosts.to_vec();
    }

    fn ask(&mut self, server: usize, ask: Ask) -> Answer {
        let Running { runtime, agent, .. } = self.server(server);
        let _on = runtime.enter();
        agent.ask(ask)
    }

    fn now(&self) -> Duration {
        self.event_log.now()
    }

    fn take_entries(&mut self) -> Vec<Entry> {
        self.event_log.take()
    }

    fn address(&mut self, server: usize) -> Option<SocketAddr> {
        Some(self.server(server).addr)
    }

    async fn settle(&mut self, server: usize) {
        let (settled, settles) = oneshot::channel();
        // The server has one thread: a task that yields runs again when the others have had their turn. More than once, because a
        // handler may yield, too.
        self.server(server).runtime.spawn(async move {
            for _ in 0..10 {
                tokio::task::yield_now().await;
            }
            let _ = settled.send(());
        });
        let _ = timeout(SERVER_TIME, settles).await;
    }
}

/// Returns whether the server's function has succeeded.
async fn shut_down(node: Node, task: Option<JoinHandle<()>>) -> bool {
    if node.is_served() {
        node.begin_shutdown();
        while node.is_served() {
            sleep(PAUSE).await;
        }
    } else {
        node.leave();
        let trackers = Connections::all_of(&node);
        trackers.iter().for_each(Connections::stop_accepting);
        for connections in trackers {
            connections.close_in_slices(&node).await;
        }
    }
    let is_success = match task {
        Some(task) => task.await.is_ok(),
        None => true,
    };
    node.drain().await;
    node.stop().await;
    is_success
}

impl Drop for Local {
    fn drop(&mut self) {
        (0..self.running.len()).for_each(|server| self.end(server));
    }
}
