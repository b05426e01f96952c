//! The backend that runs a user's servers in the test process, in real time. Each server has its own runtime, which is shut down when the
//! server is killed and blocked while it is frozen.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use async_trait::async_trait;
use roomcast::connections::Connections;
use roomcast::{ClusterSecret, Config, Node};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::agent::{Agent, Answer, Ask, Recorder, id};
use crate::backend::{Backend, Configure};
use crate::event_log::EventLog;
use crate::history::{Entry, What};
use crate::network::Rule;
use crate::relay::Relay;
use crate::runtime::Background;

/// How long a server may take to start or to leave.
const SERVER_TIME: Duration = Duration::from_secs(40);

/// Starts a user's server on a node, and returns the address on which it accepts clients.
type Serve = dyn Fn(Node) -> Pin<Box<dyn Future<Output = SocketAddr> + Send>> + Send + Sync;

pub(crate) struct Local {
    serve: Arc<Serve>,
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
    /// Set while the server is frozen. Dropping it unblocks the runtime.
    hold: Option<Sender<()>>,
}

impl Local {
    pub(crate) fn new<R: Future<Output = SocketAddr> + Send + 'static>(
        servers: usize,
        configure: Configure,
        serve: impl FnOnce(Node) -> R + Clone + Send + Sync + 'static,
    ) -> Self {
        Self {
            serve: Arc::new(move |node| Box::pin(serve.clone()(node))),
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
        let (event_log, added, serve) =
            (self.event_log.clone(), self.event_log.clone(), Arc::clone(&self.serve));
        let attach = self.relay.attach_later(server);
        let (started, start) = oneshot::channel();
        runtime.spawn(async move {
            let node = builder.start().await.expect("a node starts on loopback");
            attach(node.local_addr());
            let recorder = Recorder {
                run: (server, node.incarnation().0),
                now: Arc::new(move || event_log.now()),
                add: Arc::new(move |entry| added.add(entry)),
            };
            let agent = Agent::new(node.clone(), recorder);
            let _ = started.send((agent, serve(node).await));
        });
        let (agent, addr) = match timeout(SERVER_TIME, start).await {
            Ok(Ok(started)) => started,
            Ok(Err(_)) => panic!("server {server} did not start: its function panicked, see above"),
            Err(_) => panic!(
                "server {server} did not start within {SERVER_TIME:?}: its function has to return the address, and to serve in a task"
            ),
        };
        self.running[server] = Some(Running { runtime, agent, addr, hold: None });
    }

    fn kill(&mut self, server: usize) {
        self.event_log.record((server, 0), What::Killed);
        self.end(server);
    }

    async fn leave(&mut self, server: usize) {
        self.event_log.record((server, 0), What::Leaving);
        let (left, leaves) = oneshot::channel();
        let running = self.server(server);
        let node = running.agent.node().clone();
        running.runtime.spawn(async move {
            node.leave();
            let trackers = Connections::all_of(&node);
            trackers.iter().for_each(Connections::stop_accepting);
            for connections in trackers {
                connections.close_in_slices(&node).await;
            }
            node.drain().await;
            node.stop().await;
            let _ = left.send(());
        });
        assert!(
            matches!(timeout(SERVER_TIME, leaves).await, Ok(Ok(()))),
            "server {server} did not leave within {SERVER_TIME:?}"
        );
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

impl Drop for Local {
    fn drop(&mut self) {
        (0..self.running.len()).for_each(|server| self.end(server));
    }
}
