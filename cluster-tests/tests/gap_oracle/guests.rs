//! Processes without clients beside a cluster: short-lived servers, as in a bad release, and an emitter that flushes each message.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roomcast::NodeBuilder;
use roomcast::socketioxide::RoomcastAdapterCtr;
use roomcast_testing::Cluster;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

/// Their hosts, above those of the servers.
pub(super) const HOSTS: Range<usize> = 6..11;

/// Takes the id and the rooms of a message, which the process emits and flushes.
pub(super) type Posts = mpsc::UnboundedSender<(usize, Vec<String>)>;

#[derive(Default)]
pub(super) struct Guests {
    /// By host. The sender is dropped at the end of the program.
    running: BTreeMap<usize, oneshot::Receiver<()>>,
    /// The messages whose flush has ended, and whether it has succeeded.
    pub(super) flushes: Arc<Mutex<Vec<(usize, bool)>>>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Exit {
    Drain,
    Stop,
    /// It stops before it has created its adapter.
    BeforeReplay,
}

impl Guests {
    pub(super) fn start_server(
        &mut self,
        cluster: &mut Cluster,
        domain: Option<&'static str>,
        lifetime: Duration,
        exit: Exit,
    ) -> Posts {
        cluster.note(format!("a server in {domain:?} runs for {lifetime:?}: {exit:?}"));
        let (posts, mut next): (Posts, _) = mpsc::unbounded_channel();
        let flushes = Arc::clone(&self.flushes);
        self.start(cluster, async move |builder| {
            let end = Instant::now() + lifetime;
            let node = domain.into_iter().fold(builder, NodeBuilder::failure_domain).start().await.unwrap();
            let _adapter = (exit != Exit::BeforeReplay).then(|| RoomcastAdapterCtr::new(&node).keep_missed());
            let ns = node.namespace("/").unwrap();
            let mut pending = tokio::task::JoinSet::new();
            while let Ok(Some((id, rooms))) = tokio::time::timeout_at(end, next.recv()).await {
                ns.to(&rooms).emit_event("said", &(id, "")).unwrap();
                let (node, flushes) = (node.clone(), Arc::clone(&flushes));
                pending.spawn(async move {
                    let is_flushed = node.flush().await.is_ok();
                    flushes.lock().push((id, is_flushed));
                });
            }
            sleep_until(end).await;
            if exit == Exit::Drain {
                node.drain().await;
            }
            node.stop().await;
            pending.join_all().await;
        });
        posts
    }

    /// Three servers start together, and exit at random moments.
    pub(super) fn start_bad_release(&mut self, cluster: &mut Cluster, domains: &[&'static str]) {
        let longest_ms = [20, 200, 1_500][cluster.pick(0..3) as usize];
        for index in 0..3 {
            let lifetime = Duration::from_millis(cluster.pick(0..longest_ms));
            let exit = [Exit::Drain, Exit::Stop, Exit::BeforeReplay][cluster.pick(0..3) as usize];
            self.start_server(cluster, domains.get(index + 1).copied(), lifetime, exit);
        }
    }

    /// It closes when the result is dropped.
    pub(super) fn start_emitter(&mut self, cluster: &mut Cluster) -> Posts {
        let (posts, mut next): (Posts, _) = mpsc::unbounded_channel();
        let flushes = Arc::clone(&self.flushes);
        self.start(cluster, async move |builder| {
            let emitter = builder.connect().await.unwrap().keep_missed();
            let ns = emitter.of("/").unwrap();
            while let Some((id, rooms)) = next.recv().await {
                let selection = if rooms.is_empty() { ns.all() } else { ns.to(&rooms) };
                selection.emit_event("said", &(id, "")).unwrap();
                let (emitter, flushes) = (emitter.clone(), Arc::clone(&flushes));
                tokio::spawn(async move {
                    let is_flushed = emitter.flush().await.is_ok();
                    flushes.lock().push((id, is_flushed));
                });
            }
            let _ = emitter.close().await;
        });
        posts
    }

    /// Ends the processes whose program has returned. Call it regularly.
    pub(super) fn reap(&mut self, cluster: &mut Cluster) {
        let has_ended =
            |it: &mut oneshot::Receiver<()>| it.try_recv() != Err(oneshot::error::TryRecvError::Empty);
        self.running.retain(|host, running| {
            let has_ended = has_ended(running);
            if has_ended {
                cluster.simulation().kill_emitter(*host);
            }
            !has_ended
        });
    }

    pub(super) fn len(&self) -> usize {
        self.running.len()
    }

    fn start<F: Future<Output = ()> + 'static>(
        &mut self,
        cluster: &mut Cluster,
        program: impl FnOnce(NodeBuilder) -> F + Send + 'static,
    ) {
        let host = HOSTS.into_iter().find(|host| !self.running.contains_key(host)).unwrap();
        let (is_running, running) = oneshot::channel();
        let servers = cluster.len();
        cluster.simulation().start_emitter(host, servers, async move |builder| {
            let _is_running = is_running;
            program(builder).await;
        });
        self.running.insert(host, running);
    }
}

/// Makes the lookups that begin from now on take this long.
pub(super) fn delay_dns(cluster: &mut Cluster, time: Duration) {
    cluster.servers().for_each(|server| cluster.simulation().delay_lookups(server, time));
}
