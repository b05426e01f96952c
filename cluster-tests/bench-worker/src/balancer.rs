//! A client's way to its WebSocket in `many_clients` and `busy_rooms`. Each client chooses its servers as a load balancer would, so no
//! proxy takes CPU time.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::SocketAddr;

use serde::Deserialize;

use crate::Outcome;
use crate::clients::{Http, SEPARATOR};

const WEBSOCKET_PATH: &str = "/socket.io/?EIO=4&transport=websocket";

#[derive(Deserialize)]
pub(crate) struct Balancer {
    /// The client address of each server.
    pub(crate) servers: Vec<SocketAddr>,
    routing: Routing,
}

#[derive(Clone, Copy, Deserialize, PartialEq)]
enum Routing {
    /// Default clients, which begin with long-polling. Each request goes to a random server.
    Random,
    /// Default clients, whose requests all follow the first one.
    Sticky,
    /// Clients that begin with a WebSocket, on each server in turn.
    Direct,
}

/// Where a client opens its WebSocket.
pub(crate) struct Target {
    pub(crate) server: SocketAddr,
    pub(crate) path: String,
    /// The client is already connected over long-polling, and has received `ready`.
    pub(crate) is_upgrade: bool,
    /// Another server owns the session.
    pub(crate) is_forwarded: bool,
}

impl Balancer {
    /// Makes the requests that precede this client's WebSocket, each on a new connection. `connect` is its Socket.IO CONNECT packet.
    pub(crate) async fn handshake(&self, client: usize, connect: &str) -> Outcome<Target> {
        let (owner, server) = (self.server(client, 0), self.server(client, 1));
        let is_upgrade = self.routing != Routing::Direct;
        let mut path = WEBSOCKET_PATH.to_owned();
        if is_upgrade {
            let id = Http::connect(&owner.to_string()).await?.open_session().await?;
            self.until_ready(client, &id, connect).await?;
            path = format!("{path}&sid={id}");
        }
        Ok(Target { server, path, is_upgrade, is_forwarded: server != owner })
    }

    async fn until_ready(&self, client: usize, id: &str, connect: &str) -> Outcome<()> {
        let mut request = 1;
        let mut ask = async |method: &str, body: &str| {
            request += 1;
            Http::connect(&self.server(client, request).to_string()).await?.ask(method, id, body).await
        };
        ask("POST", connect).await?;
        loop {
            let packets = ask("GET", "").await?;
            // socketioxide sends its first ping at once.
            if packets.split(SEPARATOR).any(|packet| packet == "2") {
                ask("POST", "3").await?;
            }
            if packets.contains(r#""ready""#) {
                return Ok(());
            }
        }
    }

    /// The server for a request, which is the same in every run. Request 0 opens the session, and request 1 is the WebSocket.
    fn server(&self, client: usize, request: usize) -> SocketAddr {
        let random = |request: usize| BuildHasherDefault::<DefaultHasher>::new().hash_one((client, request));
        let number = match self.routing {
            Routing::Random => random(request) as usize,
            Routing::Sticky => random(0) as usize,
            Routing::Direct => client,
        };
        self.servers[number % self.servers.len()]
    }
}
