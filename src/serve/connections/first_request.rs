//! Closes a connection of [`serve`](crate::serve()) that does not complete its first request.
//!
//! hyper's own timeout would also close idle keep-alive connections, and a proxy can lose a request that it sends at that moment.
//! Forwarded connections have no limit: the other server has applied its own, and an outage between the two is not the client's fault.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::extract::connect_info::ConnectInfo;
use axum::http::Version;
use hyper::body::{Frame, SizeHint};
use tokio::time::{Sleep, sleep};

/// The time for the whole head, and for each pause in the body.
pub(crate) const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A connection's wait for the head of its first request.
#[derive(Debug, Default)]
pub(super) struct FirstHead {
    is_awaited: Arc<AtomicBool>,
    timer: Option<Pin<Box<Sleep>>>,
}

/// The `ConnectInfo` that starts the time limit of a connection. The app needs [`on_request`] as its outermost layer.
#[derive(Clone)]
pub(crate) struct Accepted<A> {
    client: A,
    awaits_head: Option<Arc<AtomicBool>>,
}

struct FirstBody {
    body: Body,
    /// Runs while the handler waits for data.
    timer: Option<Pin<Box<Sleep>>>,
}

/// Ends the wait for the head, and gives handlers the client's address.
pub(crate) async fn on_request<A: Clone + Send + Sync + 'static>(mut request: Request) -> Request {
    let Some(ConnectInfo(Accepted::<A> { client, awaits_head })) = request.extensions_mut().remove() else {
        return request;
    };
    request.extensions_mut().insert(ConnectInfo(client));
    let is_first = awaits_head.is_some_and(|it| it.swap(false, Ordering::Relaxed));
    // An HTTP/2 request may be a stream that idles, as in gRPC.
    if is_first && request.version() <= Version::HTTP_11 && !request.body().is_end_stream() {
        return request.map(|body| Body::new(FirstBody { body, timer: None }));
    }
    request
}

impl FirstHead {
    /// Call it when a read is pending. It is ready once the head is overdue.
    pub(super) fn poll_overdue(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        if !self.is_awaited.load(Ordering::Relaxed) {
            self.timer = None;
            return Poll::Pending;
        }
        poll_timeout(&mut self.timer, cx)
    }
}

impl<A> Accepted<A> {
    pub(super) fn new(client: A, head: Option<&FirstHead>) -> Self {
        let awaits_head = head.map(|head| Arc::clone(&head.is_awaited));
        if let Some(awaits_head) = &awaits_head {
            awaits_head.store(true, Ordering::Relaxed);
        }
        Self { client, awaits_head }
    }
}

impl HttpBody for FirstBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        if frame.is_pending() {
            return poll_timeout(&mut self.timer, cx).map(|error| Some(Err(axum::Error::new(error))));
        }
        self.timer = None;
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

fn poll_timeout(timer: &mut Option<Pin<Box<Sleep>>>, cx: &mut Context<'_>) -> Poll<io::Error> {
    ready!(timer.get_or_insert_with(|| Box::pin(sleep(FIRST_REQUEST_TIMEOUT))).as_mut().poll(cx));
    Poll::Ready(io::Error::new(
        io::ErrorKind::TimedOut,
        "the client has not completed its first request in time",
    ))
}
