//! Receipts for the responses to forwarded polls.
//!
//! If a server ends while it holds a response, a proxy repeats the poll on another one, and the client never learns of the lost messages.
//! Most clients mark each poll with a token that exposes the repetition. For the others, the poll has a stream of its own, which the
//! forwarding server finishes only after it has written the response to the client's connection.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::{Body, HttpBody};
use axum::response::Response;
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use tokio::sync::mpsc;

/// The forwarding server's duty to confirm a response. It is an extension of that response. Dropping it reports the response as lost.
#[derive(Clone)]
pub(crate) struct Receipt(mpsc::Sender<()>);

impl Receipt {
    /// Returns a receipt, and a future that says whether it was confirmed.
    pub(super) fn new() -> (Self, impl Future<Output = bool>) {
        let (sender, mut receiver) = mpsc::channel(1);
        (Self(sender), async move { receiver.recv().await.is_some() })
    }

    /// Takes the receipt of a response, if it needs one.
    pub(crate) fn take(response: &mut Response) -> Option<Self> {
        response.extensions_mut().remove()
    }

    /// The beginning of the response has been written. A proxy repeats no request after that, so the client notices any further loss.
    pub(crate) fn confirm(self) {
        // Fails if the stream has broken.
        let _ = self.0.try_send(());
    }
}

/// Makes a response confirm its receipt when hyper has written its first chunk.
pub(crate) fn confirm_when_written(mut response: Response) -> Response {
    let Some(receipt) = Receipt::take(&mut response) else { return response };
    response.map(|body| Body::new(ConfirmingBody { body, receipt: Some(receipt) }))
}

struct ConfirmingBody {
    body: Body,
    /// `None` after the first chunk.
    receipt: Option<Receipt>,
}

impl HttpBody for ConfirmingBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let attach = |data| Bytes::from_owner(Chunk { data, receipt: self.receipt.take() });
        Poll::Ready(frame.map(|frame| Ok(frame?.map_data(attach))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// hyper keeps a chunk until it has written it.
struct Chunk {
    data: Bytes,
    receipt: Option<Receipt>,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        if let Some(receipt) = self.receipt.take() {
            receipt.confirm();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures_util::FutureExt;

    use super::*;

    fn response() -> (Response, Pin<Box<impl Future<Output = bool>>>) {
        let (receipt, is_confirmed) = Receipt::new();
        let mut response = Response::new(Body::from("42[]"));
        response.extensions_mut().insert(receipt);
        (confirm_when_written(response), Box::pin(is_confirmed))
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_is_confirmed_when_its_first_chunk_is_released() {
        let (response, mut is_confirmed) = response();
        let mut body = response.into_body();
        assert_eq!(body.size_hint().exact(), Some(4));
        let frame = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await;
        let chunk = frame.unwrap().unwrap().into_data().unwrap();
        assert_eq!(chunk, "42[]");
        drop(body);
        assert_eq!((&mut is_confirmed).now_or_never(), None);
        drop(chunk);
        assert!(is_confirmed.await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_that_is_never_sent_is_lost() {
        let (response, is_confirmed) = response();
        drop(response);
        assert!(!is_confirmed.await);
    }
}
