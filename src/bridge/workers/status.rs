//! The status endpoint on a port that siblings share. Whichever worker accepts a request answers for all of them.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode, Uri};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::metrics;
use crate::base::event::MemberState;
use crate::node::Node;

/// How long a worker may take to respond. It waits up to 5 s for its event loop, and the Kubernetes probes allow 6 s.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(5_500);
/// How long the oldest worker may take for a report, before another one makes it. A survey takes up to 2.5 s.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// The size limit of a worker's response.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// Another worker on the same port.
pub(super) struct Sibling {
    pub(super) id: String,
    /// Where it serves only its own status.
    pub(super) address: SocketAddr,
}

/// Lists the siblings. `None` while this worker has never had any.
type Siblings = Arc<dyn Fn() -> Option<Vec<Sibling>> + Send + Sync>;

/// One worker's response.
struct Answer {
    id: String,
    /// `None` if the worker is stalled.
    response: Option<(StatusCode, String)>,
}

pub(super) fn serve(
    node: &Node,
    listener: TcpListener,
    siblings: impl Fn() -> Option<Vec<Sibling>> + Send + Sync + 'static,
) -> io::Result<()> {
    let siblings: Siblings = Arc::new(siblings);
    let listed = Arc::clone(&siblings);
    // A worker that is starting does not know the cluster yet, and one that is leaving may exit during a request.
    let defers = move |node: &Node| !node.is_ready() && listed().is_some_and(|siblings| !siblings.is_empty());
    let router = move |node: &Node| {
        crate::status::router(node).layer(from_fn_with_state((node.clone(), Arc::clone(&siblings)), respond))
    };
    node.inner.surveys.set_status_address(listener.local_addr()?);
    crate::status::serve_with(node, listener, router, defers)
}

async fn respond(State((node, siblings)): State<(Node, Siblings)>, request: Request, own: Next) -> Response {
    let Some(siblings) = siblings() else { return own.run(request).await };
    match (request.method().as_str(), request.uri().path()) {
        ("GET", "/metrics") => merge_metrics(ask_all(&node, siblings, request, own)).await,
        ("GET" | "HEAD" | "OPTIONS", "/livez" | "/readyz") => {
            probe(ask_all(&node, siblings, request, own)).await
        }
        ("GET", "/status" | "/cluster") | ("POST", "/emit") => {
            ask_oldest(&node, &siblings, request, own).await
        }
        _ => own.run(request).await,
    }
}

/// Sends a request to all workers at once. A worker that has exited meanwhile yields `None`.
fn ask_all(node: &Node, siblings: Vec<Sibling>, request: Request, own: Next) -> JoinSet<Option<Answer>> {
    let mut answers = JoinSet::new();
    for Sibling { id, address } in siblings {
        answers.spawn(answer(id, get(address, request.uri().clone())));
    }
    answers.spawn(answer(node.id().to_string(), async { Ok(own.run(request).await) }));
    answers
}

async fn answer(id: String, response: impl Future<Output = io::Result<Response>>) -> Option<Answer> {
    let reading = async {
        let (head, body) = response.await.ok()?.into_parts();
        let body = to_bytes(body, MAX_RESPONSE_BYTES).await.ok()?;
        Some((head.status, String::from_utf8_lossy(&body).into_owned()))
    };
    let response = match timeout(RESPONSE_TIMEOUT, reading).await {
        Ok(response) => Some(response?),
        Err(_) => None,
    };
    Some(Answer { id, response })
}

/// Succeeds as soon as one worker does. Otherwise gives the reason of each.
async fn probe(mut answers: JoinSet<Option<Answer>>) -> Response {
    let mut reasons = Vec::new();
    while let Some(answer) = answers.join_next().await {
        let Ok(Some(Answer { id, response })) = answer else { continue };
        match response {
            Some((StatusCode::OK, text)) => return text.into_response(),
            Some((_, reason)) => reasons.push(format!("{id}: {reason}")),
            None => reasons.push(format!("{id}: its process does not respond")),
        }
    }
    reasons.sort();
    (StatusCode::SERVICE_UNAVAILABLE, reasons.join("\n")).into_response()
}

async fn merge_metrics(answers: JoinSet<Option<Answer>>) -> Response {
    let mut answers: Vec<_> = answers.join_all().await.into_iter().flatten().collect();
    answers.sort_by(|a, b| a.id.cmp(&b.id));
    let stalled = crate::status::metrics::of_stalled_server();
    let pages = answers.iter().map(|answer| match &answer.response {
        Some((StatusCode::OK, page)) => (&*answer.id, &**page),
        _ => (&*answer.id, &*stalled),
    });
    crate::status::metrics_response(metrics::merge(pages))
}

/// Lets the oldest live worker respond, so that consecutive reports have one point of view, and consecutive emits one sender and order.
async fn ask_oldest(node: &Node, siblings: &[Sibling], request: Request, own: Next) -> Response {
    let members = node.members();
    let live = members.iter().filter(|member| member.state == MemberState::Live);
    let workers = live.filter_map(|member| {
        let sibling = siblings.iter().find(|sibling| member.linked && sibling.id == member.id.as_str());
        (sibling.is_some() || member.id == *node.id()).then_some((member.incarnation, sibling))
    });
    let Some((_, Some(oldest))) = workers.min_by_key(|(incarnation, _)| *incarnation) else {
        return own.run(request).await;
    };
    if request.method() == Method::GET {
        if let Ok(Ok(response)) = timeout(REPORT_TIMEOUT, get(oldest.address, request.uri().clone())).await {
            return response;
        }
    } else if let Ok(Ok(stream)) = timeout(REPORT_TIMEOUT, TcpStream::connect(oldest.address)).await {
        // The emit may have been executed, so no other worker repeats it.
        let failed =
            |error| (StatusCode::BAD_GATEWAY, format!("the worker {} has failed: {error}", oldest.id));
        return exchange(stream, request).await.map_err(failed).into_response();
    }
    own.run(request).await
}

async fn get(address: SocketAddr, uri: Uri) -> io::Result<Response> {
    let mut request = Request::new(Body::empty());
    *request.uri_mut() = uri;
    exchange(TcpStream::connect(address).await?, request).await
}

async fn exchange(stream: TcpStream, request: Request) -> io::Result<Response> {
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.map_err(io::Error::other)?;
    let reading = async {
        let (head, body) = sender.send_request(request).await.map_err(io::Error::other)?.into_parts();
        let body = to_bytes(Body::new(body), MAX_RESPONSE_BYTES).await.map_err(io::Error::other)?;
        Ok(Response::from_parts(head, Body::from(body)))
    };
    tokio::select! {
        biased;
        response = reading => response,
        Err(error) = connection => Err(io::Error::other(error)),
    }
}
