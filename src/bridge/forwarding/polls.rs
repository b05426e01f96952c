//! Lets a binding check the polls of its sessions for retries.

use std::sync::Arc;

use crate::base::tasks;
use crate::bridge::Queue;
use crate::engine::forwarding::duplicate_polls::PollCheck;
use crate::node::Node;

/// Records the parameter `t` of a long-polling handshake. `session` is the id that the client gets.
pub fn begin_polls(node: &Node, session: &str, token: &str) {
    node.forwarder().polls.begin(session, token);
}

/// Records a poll. Returns whether it repeats the previous one, in which case the binding must close the session.
///
/// # Errors
/// That is not known yet. The binding must hold the poll back until it is.
pub fn is_repeated_poll(node: &Node, session: &str, token: &str) -> Result<bool, UndecidedPoll> {
    match node.forwarder().polls.check(session, token) {
        PollCheck::New => Ok(false),
        PollCheck::Repeated => Ok(true),
        undecided => Err(UndecidedPoll(undecided)),
    }
}

/// A poll that waits for the receipt of the previous response.
pub struct UndecidedPoll(PollCheck);

impl UndecidedPoll {
    /// Finishes the binding's request `id`, with an error if the poll is a retry. Must be called in the server's runtime.
    pub fn decide(self, id: u64, queue: Arc<Queue>) {
        tasks::spawn(async move {
            let is_repeated = self.0.repeats_previous().await;
            queue.finish(
                id,
                if is_repeated { Err("a poll response was lost".into()) } else { Ok(Vec::new()) },
            );
        });
    }
}
