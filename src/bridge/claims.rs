//! Keys for a binding that only claims them. They have no clients, and no state to save.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;

use super::{Host, Result};
use crate::engine::keys::release::Call;
use crate::engine::keys::{Key, KeyHost, KeySettings, ReleaseReason};

struct Claimant;

impl KeyHost for Claimant {
    fn takes_requests(&self) -> bool {
        false
    }

    fn can_move_clients(&self) -> bool {
        false
    }

    fn release(&self, _: &Arc<str>, _: ReleaseReason) -> Call {
        Call { begun: Box::pin(async {}), released: Box::pin(async { Ok(()) }) }
    }
}

impl Host {
    /// Whether this process holds the key, after a claim if it was free. An undecided claim is logged, and counts as lost. Must be called
    /// in the runtime.
    pub fn claim(&self, key: &str) -> Result<impl Future<Output = bool> + use<>> {
        let (key, node) = (Key::new(key)?, self.node()?);
        let keys = Arc::clone(&node.engine().keys);
        if !keys.is_enabled() {
            keys.enable(KeySettings {
                host: Arc::new(Claimant),
                // A claimed key has an idle time of its own.
                idle_time: Duration::from_secs(60),
                rebalances: false,
                drain_timeout: node.config().drain_timeout,
                runtime: Handle::current(),
            })?;
        }
        Ok(async move { keys.claim(key).await.unwrap_or(false) })
    }
}
