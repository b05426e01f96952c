//! One run of a simulated server: a runtime with a paused clock, and the server on it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use roomcast::{Node, NodeBuilder};
use tokio::runtime::{Builder, Runtime};
use tokio::task::LocalSet;

use super::packets::Packets;
use super::socket::{Clock, Socket};
use crate::agent::{Agent, Answer, Ask, Recorder};

/// A running server. Dropping it ends it without a word.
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
        // Without I/O: nothing of a simulation may wait for the system.
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
        let runtime = runtime.expect("the system lets us have a runtime");
        let clock = {
            let _on = runtime.enter();
            Clock::new(now)
        };
        let number = packets.bind(addr, index, now);
        let socket = Arc::new(Socket { packets: Arc::clone(packets), clock, addr, number });
        let clock = Arc::clone(&socket);
        let recorder = recorder(Arc::new(move || clock.clock.now()));
        let tasks = LocalSet::new();
        let agent = tasks.block_on(&runtime, async {
            let node = builder(Arc::clone(&socket)).start().await;
            Agent::new(node.expect("nothing keeps a simulated server from starting"), recorder)
        });
        Self { agent: Some(agent), tasks: Some(tasks), socket, runtime }
    }

    /// Lets the server run up to a time of the simulation.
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

    /// The server did not run for a while: its clock goes on at once, and what was due happens once.
    pub(super) fn skip_to(&self, now: Duration) {
        let Socket { packets, clock, addr, .. } = &*self.socket;
        self.block_on(async {
            tokio::time::advance(now.saturating_sub(clock.now())).await;
            packets.announce(*addr, now);
        });
    }

    /// The clock of the server jumps ahead.
    pub(super) fn jump(&self, by: Duration) {
        self.block_on(async {
            self.socket.clock.ahead(by);
            tokio::time::advance(by).await;
        });
    }

    pub(super) fn ask(&mut self, ask: Ask) -> Answer {
        let _on = self.runtime.enter();
        self.agent.as_mut().expect("it is there until the end").ask(ask)
    }

    pub(super) fn node(&self) -> Node {
        self.agent.as_ref().expect("it is there until the end").node().clone()
    }

    /// Runs something beside the server.
    pub(super) fn spawn(&self, future: impl Future<Output = ()> + 'static) {
        let _on = self.runtime.enter();
        self.tasks().spawn_local(future);
    }

    fn block_on(&self, future: impl Future<Output = ()>) {
        self.tasks().block_on(&self.runtime, future);
    }

    fn tasks(&self) -> &LocalSet {
        self.tasks.as_ref().expect("they are there until the end")
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _on = self.runtime.enter();
        // First the way out: a server that is killed says nothing more.
        self.socket.packets.unbind(self.socket.addr, self.socket.clock.now());
        (self.agent, self.tasks) = (None, None);
    }
}
