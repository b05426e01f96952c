//! Keeps the conversion of a large command off the runtime, where it would stall links and heartbeats for up to seconds.

use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;
use tokio::task::coop::consume_budget;
use tokio::task::{spawn_blocking, yield_now};

use crate::node::Node;

/// From this size on, a list of small numbers takes milliseconds, and a thread costs little in comparison.
const LARGE_BYTES: usize = 128 << 10;
/// From this size on, other tasks run between any two commands of a pipeline.
const YIELD_BYTES: usize = 4 << 10;

/// Where the steps of one command run. A server converts one large command at a time, which bounds threads and memory.
pub(in crate::ingress) struct Lane(Option<Arc<OwnedSemaphorePermit>>);

impl Lane {
    /// Waits until it is the turn of a command of this size.
    pub(in crate::ingress) async fn enter(node: &Node, bytes: usize) -> Self {
        match bytes {
            ..YIELD_BYTES => consume_budget().await,
            YIELD_BYTES..LARGE_BYTES => yield_now().await,
            LARGE_BYTES.. => {
                return Self(Arc::clone(&node.inner.large_commands).acquire_owned().await.ok().map(Arc::new));
            }
        }
        Self(None)
    }

    /// A step that has begun also finishes if the caller is cancelled, and keeps the turn until then.
    pub(in crate::ingress) async fn run<T: Send + 'static>(
        &self,
        step: impl FnOnce() -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let Some(turn) = self.0.clone() else { return step() };
        let thread = spawn_blocking(move || {
            let _turn = turn;
            step()
        });
        thread.await.map_err(|error| format!("the command was interrupted: {error}"))?
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::ClusterSecret;

    #[tokio::test]
    async fn a_large_command_holds_up_only_other_large_ones_even_if_its_caller_is_gone() {
        let builder = Node::builder().listen("127.0.0.1:0").secret(ClusterSecret::generate().unwrap());
        let node = builder.start().await.unwrap();
        let (finish, finished) = std::sync::mpsc::channel();
        let large = Lane::enter(&node, LARGE_BYTES).await;
        assert!(large.run(move || Ok(finished.recv())).now_or_never().is_none());
        drop(large);

        assert_eq!(Lane::enter(&node, LARGE_BYTES - 1).await.run(|| Ok(1)).await, Ok(1));
        assert!(Lane::enter(&node, LARGE_BYTES).now_or_never().is_none());
        finish.send(()).unwrap();
        assert_eq!(Lane::enter(&node, LARGE_BYTES).await.run(|| Ok(2)).await, Ok(2));
    }
}
