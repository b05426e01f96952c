//! One instance of a simulated server: a node on its own runtime with a paused clock.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use roomcast::{Node, NodeBuilder};
use tokio::runtime::{Builder, Runtime};
use tokio::task::LocalSet;

use super::packets::Packets;
use super::socket::{Clock, Socket};
use crate::agent::{Agent, Answer, Ask, Recorder};

/// A running server. Dropping it kills the server without notifying its peers.
pub(super) struct Machine {
    // They are dropped in this order; all of them need the runtime.
    agent: Option<Agent>,
    tasks: Option<LocalSet>,
    socket: Arc<Socket>,
    runtime: Runtime,
}

impl Machine {
    /// Starts the server `index` at the time `now`. `recorder` is given the clock of the server.
    pub(super) fn start(
        builder: impl FnOnce(Arc<Socket>) -> NodeBuilder,
        addr: SocketAddr,
        packets: &Arc<Packets>,
        (index, now): (usize, Duration),
        recorder: impl FnOnce(Arc<dyn Fn() -> Duration + Send + Sync>) -> Recorder,
    ) -> Self {
        let mut machine = Self::boot(addr, packets, index, now);
        let socket = machine.socket();
        let recorder = recorder(Arc::new(move || socket.clock.now()));
        let agent = machine.tasks().block_on(&machine.runtime, async {
            let node = builder(machine.socket()).start().await;
            Agent::new(node.expect("a simulated node starts"), recorder)
        });
        machine.agent = Some(agent);
        machine
    }

    /// Starts a machine with a socket and no program.
    pub(super) fn boot(addr: SocketAddr, packets: &Arc<Packets>, index: usize, now: Duration) -> Self {
        // No I/O driver: a simulation must never wait for the operating system.
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
        let runtime = runtime.expect("the runtime can be created");
        let clock = {
            let _on = runtime.enter();
            Clock::new(now)
        };
        let number = packets.bind(addr, index, now);
        let socket = Arc::new(Socket { packets: Arc::clone(packets), clock, addr, number });
        Self { agent: None, tasks: Some(LocalSet::new()), socket, runtime }
    }

    pub(super) fn socket(&self) -> Arc<Socket> {
        Arc::clone(&self.socket)
    }

    /// Runs the server until the given simulation time.
    pub(super) fn run_until(&self, until: Duration) {
        let Socket { packets, clock, addr, .. } = &*self.socket;
        self.block_on(async {
            while let Some(arrival) = packets.next_arrival(*addr, until) {
                tokio::time::sleep_until(clock.at(arrival)).await;
                packets.announce(*addr, arrival);
            }
            tokio::time::sleep_until(clock.at(until)).await;
        });
    }

    /// Resumes after a stall: the clock jumps to `now`, and overdue timers fire once.
    pub(super) fn skip_to(&self, now: Duration) {
        let Socket { packets, clock, addr, .. } = &*self.socket;
        self.block_on(async {
            tokio::time::advance(now.saturating_sub(clock.now())).await;
            packets.announce(*addr, now);
        });
    }

    /// Makes the server's clock jump ahead.
    pub(super) fn jump(&self, by: Duration) {
        self.block_on(async {
            self.socket.clock.ahead(by);
            tokio::time::advance(by).await;
        });
    }

    pub(super) fn ask(&mut self, ask: Ask) -> Answer {
        let _on = self.runtime.enter();
        self.agent.as_mut().expect("a server has an agent").ask(ask)
    }

    pub(super) fn node(&self) -> Node {
        self.agent.as_ref().expect("a server has an agent").node().clone()
    }

    /// Spawns a task on the server's runtime.
    pub(super) fn spawn(&self, future: impl Future<Output = ()> + 'static) {
        let _on = self.runtime.enter();
        self.tasks().spawn_local(future);
    }

    fn block_on(&self, future: impl Future<Output = ()>) {
        self.tasks().block_on(&self.runtime, future);
    }

    fn tasks(&self) -> &LocalSet {
        self.tasks.as_ref().expect("the tasks are set until the drop")
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _on = self.runtime.enter();
        // Unbind first, so that a killed server sends nothing while it is torn down.
        self.socket.packets.unbind(self.socket.addr, self.socket.clock.now());
        (self.agent, self.tasks) = (None, None);
    }
}
