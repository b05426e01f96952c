//! Lifecycle functions for the Node.js addon: starts a server or an emitter, and selects the cluster events that JavaScript receives.

use std::result::Result;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde_json::{Value, json};
use tokio::sync::{oneshot, watch};

use crate::base::event::Event;
use crate::base::ids::NodeId;
use crate::engine::router::Pushes;
use crate::ingress::emitter::{ConnectError, Emitter};
use crate::node::config::{Config, FRAME_SIZES, FRAME_SIZES_TEXT};
use crate::node::error::StartError;
use crate::node::{Node, NodeBuilder};
use crate::peers::close::End;
use crate::peers::peer::count;
use crate::quic::wire::extensions::Extension;

/// The configuration of a builder.
pub fn config(builder: &mut NodeBuilder) -> &mut Config {
    &mut builder.config
}

/// Sets the message limit as its variable does. The error says what is expected.
pub fn set_max_frame_bytes(config: &mut Config, bytes: usize) -> Result<(), &'static str> {
    config.link.max_frame_bytes = FRAME_SIZES.contains(&bytes).then_some(bytes).ok_or(FRAME_SIZES_TEXT)?;
    Ok(())
}

/// The warning for a server whose clients may send more than the cluster or the binding's `queue` carries. Each size has the name of its
/// setting.
pub fn upload_warning(node: &Node, upload: (&str, usize), queue: (&str, usize)) -> Option<String> {
    node.config().upload_warning(upload, Some(queue))
}

/// Starts an emitter, without waiting until it is linked to the servers.
pub async fn start_emitter(builder: NodeBuilder) -> Result<(Node, Emitter), StartError> {
    let node = builder.start_as(true).await?;
    Ok((node.clone(), Emitter { node }))
}

/// Enables replay. If that fails, stops the server and returns an error that names the missing setting.
pub async fn start_replay(node: &Node) -> Result<(), StartError> {
    let Err(reason) = node.engine().replay.keep() else { return Ok(()) };
    node.stop().await;
    Err(StartError::Config(reason.into()))
}

/// Waits until an emitter is linked to every server. After an error, the emitter keeps trying.
pub async fn linked(emitter: &Emitter) -> Result<(), ConnectError> {
    emitter.linked().await
}

/// Waits until a new server is linked to the others, because its clients would otherwise miss their messages. If the others reject it,
/// stops the server, which frees its port.
pub async fn bootstrap(node: &Node) -> Result<(), StartError> {
    let result = node.bootstrap().await;
    if result.is_err() {
        node.stop().await;
    }
    result
}

/// Waits until every other server has received everything that this one has sent. Called when the process exits.
pub async fn flushed(node: &Node) {
    let router = &node.engine().router;
    router.rooms.routes.leave(&Pushes::new(router));
    router.flushed().await;
}

/// Makes the status routes also probe the event loop, which responds by dropping the sender.
pub fn set_event_loop_probe(node: &Node, probe: impl Fn() -> oneshot::Receiver<()> + Send + Sync + 'static) {
    node.watch_event_loop(Box::new(probe));
}

/// Reports whether any of the application's HTTP servers accepts clients.
pub fn set_listening(node: &Node, is_listening: bool) {
    node.inner.application.set_listening(is_listening);
}

/// Tells the other servers that this process exits with an error. [`Node::stop`] must follow.
pub fn fail(node: &Node) {
    node.inner.shut_down(End::Failed);
}

/// Returns a function that reports the peak memory, in bytes, of messages queued for other servers since its last call. It returns `None`
/// once the server has ended.
pub fn memory(node: &Node) -> impl Fn() -> Option<usize> + Send + use<> {
    let budget = Arc::downgrade(&node.engine().router.budget);
    move || budget.upgrade().map(|budget| budget.take_peak())
}

/// Counts an unreadable message as dropped, if this server has clients.
pub fn count_unreadable(node: &Node) {
    count(&node.engine().router.counters.client_drops, u64::from(node.engine().clients() > 0));
}

/// Records the memory of all client backlogs, and the backlog size of each client that JavaScript has evicted.
pub fn report_backlog(node: &Node, bytes: usize, evicted: impl Iterator<Item = usize>) {
    let backlogs = &node.engine().backlogs;
    backlogs.bytes.store(bytes, Ordering::Relaxed);
    evicted.for_each(|bytes| backlogs.count_eviction(bytes));
}

/// Watches whether the cluster has replaced this process with a newer one that has the same id.
pub fn displaced(node: &Node) -> watch::Receiver<bool> {
    node.engine().is_displaced.subscribe()
}

/// Whether a server of version 0.1.0 is linked, or was a moment ago.
pub fn has_older(node: &Node) -> bool {
    node.engine().router.peers().iter().any(|peer| !peer.is_dead() && peer.lacks(Extension::LongHeaders))
}

/// Converts an event to JSON for JavaScript, and returns whether it must be delivered even if the queue is full. That applies to message
/// loss, because applications repair it. `None` for events that JavaScript does not receive.
pub fn event_for_js(own: &NodeId, event: &Event) -> Option<(Value, bool)> {
    let lost = |id: &NodeId, messages: u64, outgoing: bool| {
        (json!({ "event": "lost", "id": id.as_str(), "messages": messages, "outgoing": outgoing }), true)
    };
    Some(match event {
        Event::MemberJoined { id, addr, .. } | Event::MemberRestarted { id, addr, .. } => {
            (json!({ "event": "join", "id": id.as_str(), "address": addr.to_string() }), false)
        }
        Event::MemberState { id, state, .. } => {
            (json!({ "event": "state", "id": id.as_str(), "state": state.name() }), false)
        }
        Event::MemberLeft { id, .. } => (json!({ "event": "leave", "id": id.as_str() }), false),
        Event::Gap { peer, frames, outgoing, .. } => lost(peer, *frames, *outgoing),
        // Each of the missed events may have been a gap.
        Event::Missed(events) => lost(own, *events, false),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_loss_is_reported_to_javascript() {
        let (own, peer) = (NodeId::new("a").unwrap(), NodeId::new("b").unwrap());
        let gap = Event::Gap { peer, frames: 3, numbers: 4..7, outgoing: false };
        let lost = |id: &str, messages: u64| {
            Some((json!({ "event": "lost", "id": id, "messages": messages, "outgoing": false }), true))
        };
        assert_eq!(event_for_js(&own, &gap), lost("b", 3));
        // Each of the missed events may have been a gap.
        assert_eq!(event_for_js(&own, &Event::Missed(2)), lost("a", 2));
    }
}
