//! The public face of [a server's flush](crate::engine::flush).

use std::time::Duration;

use super::Node;
use crate::engine::FlushError;

impl Node {
    /// Waits until the broadcasts and commands that this server has emitted so far no longer depend on it. Call it between an emit and the
    /// acknowledgement to the message's author. With replay, no crash of a single server or host can then leave a client with the verdict
    /// "complete" but without the message.
    ///
    /// ```no_run
    /// # async fn doc(node: roomcast::Node) -> Result<(), Box<dyn std::error::Error>> {
    /// node.namespace("/chat")?.to("lobby").emit("hello")?;
    /// node.flush().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// It takes one round trip to the servers that the messages were queued for, and concurrent calls share round trips. It does not wait
    /// for a server that has drained or crashed. With replay, it does not wait for a suspect one either, once a responsive replica has the
    /// messages. A server that knows of no other one succeeds at once, with replay only if it has stopped looking for them. Cancel safe.
    ///
    /// # Errors
    /// [`FlushError`] after [`RequestsConfig::timeout`](crate::config::RequestsConfig::timeout), if a message was dropped since the last
    /// flush, or if this server had left the cluster before the emit.
    pub async fn flush(&self) -> Result<(), FlushError> {
        self.flush_within(self.config().requests.timeout).await
    }

    /// As [`flush`](Self::flush), with another timeout. Stalls of this process do not count.
    ///
    /// # Errors
    /// As for [`flush`](Self::flush).
    pub async fn flush_within(&self, timeout: Duration) -> Result<(), FlushError> {
        self.engine().flushes.flush(timeout).await
    }
}
