//! A *visit* is an exchange without HTTP: one request of a [browser](crate::bridge::Browsers), as messages that only the bindings read.
//!
//! On the holder, it begins with the step `readable`. An empty binary message declines it, and the request can then go to another server.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::sleep;
use tokio_tungstenite::tungstenite::protocol::Role;

use super::relay::relay;
use super::{Exchanges, MAX_DOWNLOAD_BYTES};
use crate::base::ids::InstanceId;
use crate::base::tasks;
use crate::bridge::messages::Step;
use crate::engine::forwarding::admission::Admission;
use crate::engine::forwarding::{ForwardError, Preamble};
use crate::node::Node;

/// How long a visit waits for a blocked binding.
pub(super) const BEGIN_TIME: Duration = Duration::from_secs(20);
/// The frame of an empty binary message.
pub(super) const DECLINED: &[u8] = b"\x82\0";

impl Exchanges {
    /// Opens a visit with its first messages. Returns its number, and the result of [`send`](Self::send). Without a stream, the step
    /// `response` has the status 503 at the limit of streams, and otherwise 410. Must be called in the server's runtime.
    pub fn visit(self: &Arc<Self>, node: &Node, holder: u64, frames: Bytes) -> (u64, bool) {
        let (forwarder, (mut exchange, inbox)) = (Arc::clone(node.forwarder()), self.begin());
        exchange.may_pause = true;
        let begun = (exchange.number, self.send(exchange.number, frames));
        tasks::spawn(async move {
            let preamble = Preamble { is_visit: true, ..Preamble::default() };
            let opened = forwarder.open(InstanceId::from_number(holder), preamble).await;
            drop(forwarder);
            match opened {
                Ok(stream) => relay(exchange, inbox, stream, Role::Client, MAX_DOWNLOAD_BYTES).await,
                Err(error) => {
                    let status = if error == ForwardError::Full { 503 } else { 410 };
                    exchange.tell(Step::Response { status, headers: Vec::new() }, &[]);
                }
            }
        });
        begun
    }

    /// Whether this is a new visit, which the binding now has to serve or decline.
    pub fn admit_visit(&self, number: u64) -> bool {
        self.unadmitted.lock().remove(&number).is_some_and(|admission| admission.is_visit())
    }

    pub(super) async fn serve_visit(
        self: Arc<Self>,
        stream: impl AsyncRead + AsyncWrite,
        admission: Arc<Admission>,
    ) {
        let (mut exchange, inbox) = self.begin();
        exchange.may_pause = true;
        let number = exchange.number;
        self.unadmitted.lock().insert(number, admission);
        let decline_if_blocked = async {
            sleep(BEGIN_TIME).await;
            if self.admit_visit(number) {
                self.receive(number);
                self.send(number, Bytes::from_static(DECLINED));
                self.end(number);
            }
            pending().await
        };
        tokio::select! {
            () = relay(exchange, inbox, stream, Role::Server, MAX_DOWNLOAD_BYTES) => {}
            () = decline_if_blocked => {}
        }
        self.unadmitted.lock().remove(&number);
    }
}
