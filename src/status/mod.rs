//! A server's HTTP status endpoint for operators: dashboard, metrics and probes. It exposes no secrets, and only `/emit` changes state.
//!
//! | path | response |
//! |---|---|
//! | `/` | a dashboard for the whole cluster |
//! | `/cluster` | the status of all servers and their problems, as JSON: a [`ClusterReport`] |
//! | `/status` | this server and its links in detail, as JSON: a [`Report`] |
//! | `/metrics` | Prometheus metrics |
//! | `/startupz` | 200 once the server listens |
//! | `/livez` | 200 while the server is alive; otherwise 503 and the reason, and the process should be restarted |
//! | `/readyz` | 200 while the server is ready for clients; otherwise 503 and the reason |
//! | `POST /emit` | sends an event to clients of the cluster; disabled without [`NodeBuilder::emit_token`](crate::NodeBuilder::emit_token) |
//!
//! ```no_run
//! # async fn doc(node: roomcast::Node) -> std::io::Result<()> {
//! let _status = roomcast::status::serve(&node, "127.0.0.1:9001").await?;
//! # Ok(())
//! # }
//! ```

mod accept;
pub(crate) mod metrics;
mod report;

use std::io;
use std::net::SocketAddr;

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::{MethodFilter, get, on};
use axum::{Json, Router};
use tokio::net::{TcpListener, ToSocketAddrs};
use tokio::task::JoinHandle;

use self::accept::accept;
pub use self::report::{LinkReport, MemberReport, MemoryReport, Report, SeedReport, Traffic};
use crate::base::tasks;
use crate::node::Node;
pub use crate::node::survey::{
    Assessment, BrokenLink, ClusterReport, DomainReport, Incident, IncompleteCause, Outcomes, Problem,
    ServerMetrics, ServerReport,
};

const HTML: &str = include_str!("page/page.html");
const STYLE: &str = include_str!("page/page.css");
const SCRIPT: &str = concat!(
    include_str!("page/words.js"),
    include_str!("page/picture.js"),
    include_str!("page/tables.js"),
    include_str!("page/topology.js"),
    include_str!("page/sticky.js"),
    include_str!("page/feed.js"),
    include_str!("page/answers.js"),
    include_str!("page/banner.js"),
    include_str!("page/problems.js"),
    include_str!("page/states.js"),
    include_str!("page/incidents.js"),
    include_str!("page/outcomes.js"),
    include_str!("page/own.js"),
    include_str!("page/tiles.js"),
    include_str!("page/mesh.js"),
    include_str!("page/groups.js"),
    include_str!("page/labels.js"),
    include_str!("page/sides.js"),
    include_str!("page/domains.js"),
    include_str!("page/servers.js"),
    include_str!("page/charts.js"),
    include_str!("page/outage.js"),
    include_str!("page/overview.js"),
    include_str!("page/page.js")
);

/// A running status endpoint. Dropping it closes the listener and every connection. It holds a clone of the [`Node`].
#[derive(Debug)]
#[must_use = "the endpoint stops when this is dropped"]
pub struct StatusServer {
    addr: SocketAddr,
    task: JoinHandle<()>,
}

impl StatusServer {
    /// The bound address of the endpoint, with the actual port.
    pub fn local_addr(&self) -> SocketAddr {
        self.addr
    }
}

impl Drop for StatusServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Serves a server's status on a dedicated address, until the returned value is dropped.
///
/// Anyone who can reach the address can read the ids, addresses and statistics of all servers, so bind it to loopback or to a private
/// network. Each kind of request has its own limit, and a connection has 10 s. The endpoint keeps responding when clients have used up
/// the process's file descriptors.
///
/// # Errors
/// Any error from binding the address.
pub async fn serve(node: &Node, addr: impl ToSocketAddrs) -> io::Result<StatusServer> {
    serve_on(node, TcpListener::bind(addr).await?)
}

/// Like [`serve`], on a listener that is already bound. Must be called within a tokio runtime.
///
/// # Errors
/// Fails if the listener has no address.
pub fn serve_on(node: &Node, listener: TcpListener) -> io::Result<StatusServer> {
    let addr = listener.local_addr()?;
    tracing::info!(node = %node.id(), %addr, "the status endpoint listens");
    node.inner.surveys.set_status_address(addr);
    let router = router(node);
    Ok(StatusServer {
        addr,
        task: tasks::spawn(accept(
            listener,
            node.inner.request_limits.clone(),
            move || Some(router.clone()),
            || false,
        )),
    })
}

/// Like [`serve`], until the server stops. Does not keep the server running.
pub(crate) fn serve_until_stopped(node: &Node, listener: std::net::TcpListener) -> io::Result<()> {
    let addr = listener.local_addr()?;
    tracing::info!(node = %node.id(), cluster = %node.cluster(), %addr, "the status endpoint listens");
    node.inner.surveys.set_status_address(addr);
    serve_with(node, listener, router, |_| false)
}

/// Like [`serve_until_stopped`], with other routes. While `defers` holds, other processes with the same socket get its connections first.
pub(crate) fn serve_with(
    node: &Node,
    listener: std::net::TcpListener,
    routes: impl Fn(&Node) -> Router + Send + 'static,
    defers: impl Fn(&Node) -> bool + Send + Sync + 'static,
) -> io::Result<()> {
    node.inner.surveys.expect_callers();
    let listener = TcpListener::from_std(listener)?;
    let for_routes = node.downgrade();
    let for_deferral = node.downgrade();
    node.run_until_stopped(accept(
        listener,
        node.inner.request_limits.clone(),
        move || for_routes().as_ref().map(&routes),
        move || for_deferral().as_ref().is_some_and(&defers),
    ));
    Ok(())
}

/// The routes of the status endpoint, for mounting in your own HTTP server, which is then responsible for limiting connections. The
/// router holds a clone of `node`.
pub fn router(node: &Node) -> Router {
    // HAProxy's health checks send OPTIONS by default.
    const PROBE: MethodFilter = MethodFilter::GET.or(MethodFilter::OPTIONS);
    node.inner.surveys.expect_callers();
    let router = Router::new()
        .route("/", get(page))
        .route("/status", get(async |State(node): State<Node>| Json(Report::collect(&node))))
        .route("/cluster", get(cluster))
        .route("/metrics", get(metrics))
        .route("/startupz", on(PROBE, async || "ok"))
        .route("/livez", on(PROBE, async |State(node): State<Node>| probe(node.check_live().await.err())))
        .route("/readyz", on(PROBE, async |State(node): State<Node>| probe(why_not_ready(&node).await)));
    #[cfg(feature = "events")]
    let router = router.route("/emit", axum::routing::post(crate::ingress::http::emit));
    router.with_state(node.clone())
}

async fn why_not_ready(node: &Node) -> Option<String> {
    match node.why_not_ready() {
        None => node.check_event_loop().await.err().or_else(|| node.why_not_serving()),
        reason => reason,
    }
}

fn probe(problem: Option<String>) -> Response {
    match problem {
        None => "ok".into_response(),
        Some(problem) => (StatusCode::SERVICE_UNAVAILABLE, problem).into_response(),
    }
}

async fn cluster(State(node): State<Node>) -> Response {
    Json(&*ClusterReport::collect(&node).await).into_response()
}

async fn metrics(State(node): State<Node>) -> Response {
    let is_live = node.check_live().await.is_ok();
    metrics_response(metrics::text(&Report::collect(&node), is_live))
}

pub(crate) fn metrics_response(text: String) -> Response {
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response()
}

/// The dashboard. Its content security policy allows only its own script, and only requests to this server.
#[expect(clippy::disallowed_methods, reason = "the nonce must be unpredictable")]
async fn page() -> impl IntoResponse {
    let nonce = format!("{:032x}", rand::random::<u128>());
    let policy = format!(
        "default-src 'none'; script-src 'nonce-{nonce}'; style-src 'nonce-{nonce}'; connect-src 'self'; img-src data:; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    );
    let html = HTML.replace("{{nonce}}", &nonce).replace("{{style}}", STYLE).replace("{{script}}", SCRIPT);
    ([(header::CONTENT_SECURITY_POLICY, policy)], Html(html))
}

#[cfg(test)]
mod tests;
