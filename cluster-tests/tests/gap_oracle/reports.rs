//! Collects the cluster reports of running servers throughout a play.

use std::sync::Arc;

use parking_lot::Mutex;
use roomcast::status::ClusterReport;

use super::SECOND;
use super::world::World;

#[derive(Default)]
pub(super) struct Reports(Arc<Mutex<Vec<Arc<ClusterReport>>>>);

impl Reports {
    /// Asks these servers every second, until they leave.
    pub(super) async fn watch(&self, world: &mut World<'_>, servers: &[usize]) {
        for server in servers {
            let reports = Arc::clone(&self.0);
            let ask = move |node: roomcast::Node| async move {
                loop {
                    let report = ClusterReport::collect(&node).await;
                    if node.is_draining() {
                        return;
                    }
                    reports.lock().push(report);
                    tokio::time::sleep(SECOND).await;
                }
            };
            world.cluster.on(*server, async move |node| drop(tokio::spawn(ask(node)))).await;
        }
    }

    /// The reports since the last call. There is at least one.
    pub(super) fn take(&self) -> Vec<Arc<ClusterReport>> {
        let reports = std::mem::take(&mut *self.0.lock());
        assert!(!reports.is_empty(), "no server has reported");
        reports
    }
}
