//! Sends, relays and responds to survey messages.
//!
//! Invariant: a message is relayed at most once, because only messages received directly from their origin are relayed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;

use super::evidence::Response;
use super::summary::{Summary, digest};
use crate::base::tasks;
use crate::engine::Engine;
use crate::node::Node;
use crate::peers::peer::{Peer, count};
use crate::quic::wire::extensions::Extension;

/// The capacity of each queue: incoming messages, queries awaiting the summary, messages awaiting a stream, and responses. Further messages
/// are dropped and counted, and the report then lacks a response. One survey of the largest cluster fits.
const MAX_MESSAGES: usize = 1024;
/// How long a summary is cached for all requesters.
const SUMMARY_TIME: Duration = Duration::from_millis(250);

/// Sent as JSON.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(Debug, PartialEq))]
pub(super) struct Message {
    /// The requester's survey number.
    pub(super) survey: u64,
    pub(super) from: String,
    pub(super) to: String,
    /// In a query: the requester's [`digest`].
    pub(super) digest: Option<u64>,
    /// In a response. A relay does not decode it.
    pub(super) summary: Option<serde_json::Value>,
}

type ServerResponse = (String, Response);

pub(super) struct Exchange {
    /// The number of this server's latest survey, and the channel for its responses.
    number: AtomicU64,
    responses: Mutex<Option<mpsc::Sender<ServerResponse>>>,
    /// One permit for each message that may wait for a stream.
    sending: Arc<Semaphore>,
}

impl Default for Exchange {
    fn default() -> Self {
        Self {
            number: Default::default(),
            responses: Default::default(),
            sending: Arc::new(Semaphore::new(MAX_MESSAGES)),
        }
    }
}

/// A running survey started by this server.
pub(super) struct Query<'a> {
    exchange: &'a Exchange,
    engine: &'a Arc<Engine>,
    survey: u64,
    digest: u64,
    responses: mpsc::Receiver<ServerResponse>,
}

impl Query<'_> {
    /// Queries the server `to` over the link to `via`.
    pub(super) fn send(&self, to: &str, via: &str) {
        let (from, to) = (self.engine.router.id.to_string(), to.to_owned());
        let query = Message { survey: self.survey, from, to, digest: Some(self.digest), summary: None };
        self.exchange.send(self.engine, linked_peer(self.engine, via), &query);
    }

    /// Cancel safe.
    pub(super) async fn next(&mut self) -> Option<ServerResponse> {
        self.responses.recv().await
    }
}

impl Exchange {
    /// Begins a survey. Responses to earlier surveys are ignored from now on.
    pub(super) fn begin<'a>(&'a self, engine: &'a Arc<Engine>, digest: u64) -> Query<'a> {
        let survey = self.number.fetch_add(1, Ordering::Relaxed) + 1;
        let (sender, responses) = mpsc::channel(MAX_MESSAGES);
        *self.responses.lock() = Some(sender);
        Query { exchange: self, engine, survey, digest, responses }
    }

    fn send(&self, engine: &Arc<Engine>, peer: Option<Arc<Peer>>, message: &Message) {
        let link = peer.filter(|peer| peer.knows(Extension::Survey)).and_then(|peer| peer.link());
        let (Some(link), Ok(bytes), Ok(permit)) =
            (link, serde_json::to_vec(message), Arc::clone(&self.sending).try_acquire_owned())
        else {
            return count_drop(engine);
        };
        let engine = Arc::clone(engine);
        tasks::spawn(async move {
            if link.send_survey(bytes.into()).await.is_none() {
                count_drop(&engine);
            }
            drop(permit);
        });
    }

    /// Relays a message or delivers a response. Returns the message if it is a query for this server.
    fn receive(&self, engine: &Arc<Engine>, peer: &Peer, bytes: &[u8]) -> Option<Message> {
        let message: Message = serde_json::from_slice(bytes).inspect_err(|_| count_drop(engine)).ok()?;
        let is_direct = message.from == peer.id.as_str();
        if message.to != engine.router.id.as_str() {
            self.send(engine, linked_peer(engine, &message.to).filter(|_| is_direct), &message);
            return None;
        }
        let Some(summary) = message.summary else { return Some(message) };
        let responses = self.responses.lock().clone().filter(|responses| !responses.is_closed())?;
        if message.survey == self.number.load(Ordering::Relaxed) {
            let relayed_by = (!is_direct).then(|| peer.id.to_string());
            let response = serde_json::from_value(summary).map(|summary| Response { summary, relayed_by });
            if !response.is_ok_and(|response| responses.try_send((message.from, response)).is_ok()) {
                count_drop(engine);
            }
        }
        None
    }
}

impl Node {
    /// Serves and relays surveys until this server stops.
    pub(in crate::node) fn serve_surveys(&self) {
        let (sender, mut arrived) = mpsc::channel::<(Arc<Peer>, Bytes)>(MAX_MESSAGES);
        let _ = self.engine().links.surveys.set(sender);
        let (waiting, mut queries) = mpsc::channel(MAX_MESSAGES);
        let get_node = self.downgrade();
        self.run_until_stopped(async move {
            while let (Some((peer, bytes)), Some(node)) = (arrived.recv().await, get_node()) {
                let query = node.inner.surveys.exchange.receive(node.engine(), &peer, &bytes);
                if query.is_some_and(|query| waiting.try_send((peer, query)).is_err()) {
                    count_drop(node.engine());
                }
            }
        });
        // A separate task, because building a summary can take a second.
        let get_node = self.downgrade();
        self.run_until_stopped(async move {
            let mut last: Option<(Instant, Summary)> = None;
            while let (Some((peer, query)), Some(node)) = (queries.recv().await, get_node()) {
                let (at, summary) = match last.take().filter(|(at, _)| at.elapsed() < SUMMARY_TIME) {
                    Some(last) => last,
                    None => {
                        let summary = node.summary().await;
                        (Instant::now(), summary)
                    }
                };
                node.inner.surveys.exchange.send(node.engine(), Some(peer), &respond(query, summary.clone()));
                last = Some((at, summary));
            }
        });
    }
}

pub(super) fn respond(query: Message, mut summary: Summary) -> Message {
    summary.linked.take_if(|linked| Some(digest(linked)) == query.digest);
    let summary = Some(serde_json::to_value(summary).unwrap_or_default());
    Message { survey: query.survey, from: query.to, to: query.from, digest: None, summary }
}

fn linked_peer(engine: &Engine, id: &str) -> Option<Arc<Peer>> {
    engine.router.peers().into_iter().find(|peer| peer.id.as_str() == id && peer.link().is_some())
}

fn count_drop(engine: &Engine) {
    count(&engine.router.counters.survey_drops, 1);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::survey::ClusterReport;
    use crate::tests::simulation::simulate;

    #[test]
    fn malformed_messages_and_those_over_the_limit_are_counted_and_end_no_link() {
        simulate(async |_, [a, b]| {
            let drops = |node: &Node| node.engine().router.counters.survey_drops.load(Ordering::Relaxed);
            let peer = linked_peer(b.engine(), "host-1").unwrap();
            let relayed_twice = r#"{"survey":1,"from":"c","to":"host-2","digest":1}"#;
            for bytes in ["no JSON", relayed_twice] {
                assert!(a.inner.surveys.exchange.receive(a.engine(), &peer, bytes.as_bytes()).is_none());
            }
            assert_eq!(drops(&a), 2);
            assert_eq!(peer.link().unwrap().send_survey(vec![b' '; 1 << 20].into()).await, None);

            // No task runs meanwhile, so all of them wait for a stream.
            let query = b.inner.surveys.exchange.begin(b.engine(), 0);
            (0..MAX_MESSAGES + 5).for_each(|_| query.send("host-1", "host-1"));
            assert_eq!(drops(&b), 5);
            while !ClusterReport::collect(&b).await.healthy {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        });
    }
}
