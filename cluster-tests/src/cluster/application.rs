//! Clusters of a user's whole server, with clients that behave like the official one.

use std::fmt::Debug;

use roomcast::Node;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::{Cluster, Setup};
use crate::local::Program;
use crate::socketio::Browser;

impl Cluster {
    /// Runs `servers` instances of your server in this process, and waits until they form one cluster. `run` is the function that your `main`
    /// calls too: it gets a node and a listener, and awaits [`roomcast::serve`]. [`shut_down`](Self::shut_down) acts as SIGTERM does, and
    /// waits until `run` has returned. It does not resolve a future of `with_graceful_shutdown`, so stop your own tasks in `before_drain`.
    ///
    /// # Panics
    /// If `run` fails or does not call `serve` within 40 s, or if the servers do not form one cluster.
    pub async fn serve<R: Future<Output = Result<(), impl Debug>> + Send + 'static>(
        servers: usize,
        run: impl FnOnce(Node, TcpListener) -> R + Clone + Send + Sync + 'static,
    ) -> Self {
        Self::local(Setup { servers, ..Setup::default() }, Vec::new(), Program::whole(run)).await
    }

    /// Like [`serve`](Self::serve), with the hosts of [`start_on_hosts`](Self::start_on_hosts).
    ///
    /// # Panics
    /// As both of these.
    pub async fn serve_on_hosts<R: Future<Output = Result<(), impl Debug>> + Send + 'static>(
        hosts: impl IntoIterator<Item = impl Into<String>>,
        run: impl FnOnce(Node, TcpListener) -> R + Clone + Send + Sync + 'static,
    ) -> Self {
        let hosts: Vec<String> = hosts.into_iter().map(Into::into).collect();
        Self::local(Setup { servers: hosts.len(), ..Setup::default() }, hosts, Program::whole(run)).await
    }

    /// Sets the path at which new clients connect, for a server with its own `req_path`. Default is `/socket.io`.
    pub fn socketio_path(&mut self, path: &str) {
        self.socketio_path = path.trim_end_matches('/').to_owned();
    }

    /// Connects a [`Browser`] to one of your servers, and waits for its upgrade at the next one.
    ///
    /// # Panics
    /// If the server is not running, or rejects the client.
    pub async fn browser(&mut self, server: usize) -> Browser {
        let browser = self.browser_with(server, "/", ()).await;
        browser.unwrap_or_else(|reason| panic!("server {server} does not let a client connect: {reason}"))
    }

    /// Like [`browser`](Self::browser), with the arguments of [`client_with`](Self::client_with).
    ///
    /// # Errors
    /// The server's error payload, if it rejects the client.
    ///
    /// # Panics
    /// If the server is not running, or does not respond.
    pub async fn browser_with(
        &mut self,
        server: usize,
        namespace: &str,
        auth: impl Serialize,
    ) -> Result<Browser, Value> {
        assert!(self.addresses.borrow().contains_key(&server), "server {server} does not run");
        let browser =
            Browser::connect(self.addresses.clone(), server, &self.socketio_path, namespace, json!(auth))
                .await;
        self.backend.settle(server).await;
        browser
    }
}
