//! Warns when the same script runs several times, and these processes are not joined. They may be the workers of an unknown launcher, or
//! unrelated, so only the user can join them.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;

use super::folder::Folder;
use super::scope;
use crate::gossip::actor::Stage;
use crate::node::Node;

/// Part of the key under which a server lists its script.
const SCRIPT: &str = "script";
/// Precedes that key when a process notes that it has warned.
const WARNED: &str = "warned";
/// In a restart, the old and the new process run side by side for at most this long.
const OVERLAP: Duration = Duration::from_secs(5);

/// What a server without settings runs, in the binding's words.
#[derive(Deserialize)]
pub(in crate::bridge) struct Script {
    /// Names the script.
    key: String,
    /// The same for all processes that are joined.
    group: String,
    /// The end of the warning.
    remedy: String,
}

impl Script {
    /// Lists the server until it leaves. One process warns if the script runs in several groups.
    pub(in crate::bridge) fn watch(self, node: &Node, temp_dir: PathBuf) {
        let (id, scope) = (node.id().to_string(), scope(node.cluster(), SCRIPT));
        // Without a usable folder, there is no warning.
        let mut stage = node.watch_stage();
        node.run_until_stopped(async move {
            tokio::select! {
                _ = self.look(id, scope, temp_dir) => {}
                _ = stage.wait_for(|stage| *stage != Stage::Running) => {}
            }
        });
    }

    async fn look(self, id: String, scope: String, temp_dir: PathBuf) -> io::Result<()> {
        let board = Folder::common().map_or_else(|| Folder::find(&temp_dir), Ok)?;
        let keys = [format!("{scope} {}", self.key)];
        let registration = board.register(&keys, &self.group)?;
        let is_apart =
            || board.list::<String>(&keys).is_ok_and(|groups| groups.iter().any(|it| *it != self.group));
        let warning = async {
            if !is_apart() {
                return;
            }
            tokio::time::sleep(OVERLAP).await;
            if is_apart()
                && let Some(claim) = board.claim(&[format!("{WARNED} {scope} {}", self.key)]).await
            {
                tracing::warn!(node = %id, "this script runs in several processes or threads that are not joined, so broadcasts reach \
                    only some clients: {}", self.remedy);
                claim.keep().await;
            }
        };
        tokio::join!(registration.keep(), warning);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::wire::recorded::Recording;

    #[test]
    fn the_keys_match_the_released_bytes() {
        let mut recording = Recording::of("worker script");
        recording.check_bytes("key", SCRIPT);
        recording.check_bytes("key of the warning", WARNED);
    }
}
