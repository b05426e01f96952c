//! Simulated servers behind `roomcast::serve`, and their load balancer.

use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::http::HeaderValue;
use axum::http::header::DATE;
use axum::middleware::map_response;
use axum::response::Response;
use axum::serve::Listener;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use roomcast::Node;
use roomcast::socketioxide::{RoomcastAdapter, RoomcastAdapterCtr, SocketRef};
use roomcast_testing::socketio::engineio::{Purpose, Route};
use serde_json::Value;
use socketioxide::SocketIo;
use socketioxide::extract::Data;
use tokio::io::{DuplexStream, duplex};
use tokio::sync::mpsc;

pub(crate) const ROOM: &str = "chat";

#[derive(Clone, Default)]
pub(crate) struct Site(pub(crate) Arc<Mutex<SiteState>>);

#[derive(Default)]
pub(crate) struct SiteState {
    /// The servers that the load balancer lists.
    pub(crate) ports: BTreeMap<usize, mpsc::UnboundedSender<DuplexStream>>,
    /// The server and the client of each session, by socket id.
    pub(crate) sessions: BTreeMap<String, (usize, usize)>,
    /// The numbers of the events that have arrived from each client.
    pub(crate) events: BTreeMap<usize, Vec<usize>>,
    /// The last server whose shutdown has closed all its clients.
    pub(crate) emptied: Option<usize>,
    /// Replaces the servers of the clients' paths.
    policy: Option<(Policy, StdRng)>,
    /// The server of each client's last handshake.
    cookies: BTreeMap<usize, usize>,
}

/// How the load balancer chooses a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Policy {
    Random,
    /// A client returns to its server while that is listed.
    Cookie,
}

/// Where a client's requests go while these servers are listed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Path {
    pub(crate) owner: usize,
    pub(crate) via: usize,
    pub(crate) upgrades: bool,
}

pub(crate) struct Balancer {
    pub(crate) site: Site,
    pub(crate) client: usize,
    pub(crate) path: Path,
}

struct Port(mpsc::UnboundedReceiver<DuplexStream>);

impl Site {
    /// Starts the application on a node. The test drains the node itself.
    pub(crate) async fn serve(self, server: usize, node: Node) {
        let adapter = RoomcastAdapterCtr::new(&node).keep_missed();
        let (layer, io) = SocketIo::builder().with_adapter::<RoomcastAdapter<_>>(adapter).build_layer();
        let site = self.clone();
        let connected = move |socket: SocketRef, Data(auth): Data<Value>| async move {
            let (id, client) = (socket.id.to_string(), auth["client"].as_u64().unwrap() as usize);
            site.0.lock().sessions.insert(id.clone(), (server, client));
            let state = Arc::clone(&site.0);
            socket.on("typed", async move |Data(number): Data<usize>| {
                state.lock().events.entry(client).or_default().push(number);
            });
            socket.on_disconnect(async move || _ = site.0.lock().sessions.remove(&id));
            socket.rejoin(ROOM).await;
        };
        io.ns("/", connected).await.unwrap();
        let (port, connections) = mpsc::unbounded_channel();
        self.0.lock().ports.insert(server, port);
        node.ignore_signals();
        let app = Router::new().layer(layer).layer(map_response(with_fixed_date));
        let serving = roomcast::serve(&node, Port(connections), app);
        let report = async move {
            self.0.lock().emptied = Some(server);
            pending().await
        };
        tokio::spawn(serving.before_drain(report).into_future());
    }

    pub(crate) fn balance(&self, policy: Policy, seed: u64) {
        self.0.lock().policy = Some((policy, StdRng::seed_from_u64(seed)));
    }

    /// Forgets a server that has ended.
    pub(crate) fn remove(&self, server: usize) {
        let mut state = self.0.lock();
        state.ports.remove(&server);
        state.sessions.retain(|_, (owner, _)| *owner != server);
    }

    pub(crate) fn sessions_of(&self, client: usize) -> usize {
        self.0.lock().sessions.values().filter(|(_, other)| *other == client).count()
    }
}

/// hyper would add the real time. A trunk sends equal responses only once, so the packets would then differ between two runs of a seed.
async fn with_fixed_date(mut response: Response) -> Response {
    response.headers_mut().insert(DATE, HeaderValue::from_static("Tue, 14 Nov 2023 22:13:20 GMT"));
    response
}

impl Route for Balancer {
    type Io = DuplexStream;

    async fn connect(&self, purpose: Purpose) -> io::Result<(DuplexStream, String)> {
        let Self { site, client, path } = self;
        let first = match purpose {
            Purpose::Handshake => path.owner,
            Purpose::Upgrade if !path.upgrades => return Err(io::ErrorKind::Unsupported.into()),
            Purpose::Polling | Purpose::Upgrade => path.via,
        };
        let SiteState { ports, policy, cookies, .. } = &mut *site.0.lock();
        let first = match (policy, cookies.get(client).filter(|server| ports.contains_key(server))) {
            (None, _) => first,
            (Some((Policy::Cookie, _)), Some(server)) => *server,
            (Some((_, dice)), _) => ports.keys().copied().choose(dice).unwrap_or_default(),
        };
        let port = ports.range(first..).chain(&*ports).find(|(_, port)| !port.is_closed());
        let (server, port) = port.ok_or(io::ErrorKind::ConnectionRefused)?;
        if purpose == Purpose::Handshake {
            cookies.insert(*client, *server);
        }
        let (near, far) = duplex(16 << 10);
        port.send(far).unwrap();
        Ok((near, "site".to_owned()))
    }
}

impl Listener for Port {
    type Io = DuplexStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (DuplexStream, SocketAddr) {
        let Some(connection) = self.0.recv().await else { return pending().await };
        (connection, ([192, 0, 2, 1], 40_000).into())
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(([192, 0, 2, 2], 80).into())
    }
}
