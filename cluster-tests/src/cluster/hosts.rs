//! Servers on hosts, which are their failure domains and can lose power.

use std::net::SocketAddr;

use roomcast::Node;

use super::{Cluster, Setup};
use crate::local::Program;

impl Cluster {
    /// Like [`start`](Self::start), with one server for each entry of `hosts`. The entry names the server's host, which is its
    /// [failure domain](roomcast::NodeBuilder::failure_domain): `["a", "a", "b", "c"]` puts four servers on three hosts.
    ///
    /// # Panics
    /// As `start`, and if the system lacks a loopback address for each host: 127.0.0.1, 127.0.0.2 and so on. macOS needs an alias for each.
    pub async fn start_on_hosts<R: Future<Output = SocketAddr> + Send + 'static>(
        hosts: impl IntoIterator<Item = impl Into<String>>,
        serve: impl FnOnce(Node) -> R + Clone + Send + Sync + 'static,
    ) -> Self {
        let hosts: Vec<String> = hosts.into_iter().map(Into::into).collect();
        Self::local(Setup { servers: hosts.len(), ..Setup::default() }, hosts, Program::spawning(serve)).await
    }

    /// The indices of a host's servers, including stopped ones.
    ///
    /// # Panics
    /// If no server is on this host.
    #[track_caller]
    pub fn servers_on(&self, host: &str) -> Vec<usize> {
        let servers: Vec<_> = (0..self.hosts.len()).filter(|server| self.hosts[*server] == host).collect();
        assert!(
            !servers.is_empty(),
            "there is no host {host:?}: `Cluster::start_on_hosts` has named {:?}",
            self.hosts
        );
        servers
    }

    /// Ends all servers of a host at once. The other servers only notice silence, not even a closed port. Clients lose their connections as
    /// after [`kill`](Self::kill). [`restart`](Self::restart) brings a server back.
    ///
    /// # Panics
    /// If no server is on this host.
    #[track_caller]
    pub fn power_off(&mut self, host: &str) -> impl Future<Output = ()> {
        let servers = self.servers_on(host);
        async move {
            self.note(format!("host {host} loses power"));
            for server in servers {
                if self.servers[server].is_running {
                    self.kill(server).await;
                }
                self.backend.unplug(server);
            }
        }
    }

    pub(super) fn place(&mut self, hosts: Vec<String>) {
        if !hosts.is_empty() {
            self.backend.place(&hosts);
        }
        self.hosts = hosts;
    }
}
