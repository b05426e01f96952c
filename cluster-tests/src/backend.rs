//! The interface between [`Cluster`](crate::Cluster) and its servers, which are simulated, in-process, or separate processes.

use std::net::SocketAddr;
use std::time::Duration;

use async_trait::async_trait;
use roomcast::Config;

use crate::agent::{Answer, Ask};
use crate::history::Entry;
use crate::network::Rule;
use crate::simulation::Simulation;

/// A cluster's servers, each with an [`Agent`](crate::agent::Agent), and the network between them. Servers are indexed from 0. Methods
/// panic on failure, because only tests call them.
#[async_trait(?Send)]
pub trait Backend {
    /// Starts or restarts a server. Its seeds are the first `servers` servers.
    async fn start(&mut self, server: usize, servers: usize);
    /// Terminates a server immediately, like SIGKILL. Its peers are not notified.
    fn kill(&mut self, server: usize);
    /// Shuts a server down gracefully.
    async fn leave(&mut self, server: usize);
    /// Pauses a server, like SIGSTOP. Its connections stay open, and packets wait in its socket.
    fn freeze(&mut self, server: usize);
    /// Resumes a frozen server.
    fn thaw(&mut self, server: usize);
    /// Applies a rule to all further packets from one server to another.
    fn rule(&mut self, from: usize, to: usize, rule: &Rule);
    /// Changes the address of a stopped server.
    fn readdress(&mut self, server: usize);
    /// Names the host of each server, before any has started.
    fn place(&mut self, _hosts: &[String]) {
        panic!("this backend has no hosts");
    }
    /// Makes the address of a stopped server silent until its next start. Behind a relay, it is silent anyway.
    fn unplug(&mut self, _server: usize) {}
    /// Sends a request to a server's agent. The server must be running and not frozen.
    fn ask(&mut self, server: usize, ask: Ask) -> Answer;
    /// The time since the start of the cluster.
    fn now(&self) -> Duration;
    /// Takes the history entries recorded since the last call, sorted by time.
    fn take_entries(&mut self) -> Vec<Entry>;
    /// The address on which a running server accepts clients. `None` if this backend does not run user-defined servers.
    fn address(&mut self, _server: usize) -> Option<SocketAddr> {
        None
    }
    /// Waits until a running server has no runnable task.
    async fn settle(&mut self, _server: usize) {}
    /// The simulation, if the servers are simulated. Its time advances only inside its methods, and it supports faults that other backends
    /// do not.
    fn simulation(&mut self) -> Option<&mut Simulation> {
        None
    }
}

/// Adjusts the configuration of every server.
pub type Configure = fn(&mut Config);
