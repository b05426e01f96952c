//! What a binding tells its server about the application, and asks it.

use std::sync::atomic::Ordering;

use crate::node::Node;
use crate::peers::peer::count;

/// The warning for a server whose clients may send more than the cluster or the binding's `queue` carries. Each size has the name of its
/// setting.
pub fn upload_warning(node: &Node, upload: (&str, usize), queue: (&str, usize)) -> Option<String> {
    node.config().upload_warning(upload, Some(queue))
}

/// Fails if clients would take an event with this name for one of their own.
pub fn check_event(name: &str) -> super::Result<()> {
    Ok(crate::quic::wire::events::check_name(name.as_bytes())?)
}

/// Fails for a server event with a reserved name, or beyond the limits of its arguments. With `is_list`, the JSON is their array.
pub fn check_server_event(name: &str, is_list: bool, json: &[u8]) -> Result<(), String> {
    crate::quic::wire::server_events::check(name, is_list, json)
}

/// Reports whether any of the application's HTTP servers accepts clients.
pub fn set_listening(node: &Node, is_listening: bool) {
    node.inner.application.set_listening(is_listening);
}

/// Counts an unreadable message as dropped, if this server has clients.
pub fn count_unreadable(node: &Node) {
    count(&node.engine().router.counters.client_drops, u64::from(node.engine().clients() > 0));
}

/// Counts the broadcasts that a binding has written to clients on each of its two write paths.
pub fn count_deliveries(node: &Node, batched: u64, single: u64) {
    let counters = &node.engine().router.counters.client_deliveries;
    count(&counters[0], batched);
    count(&counters[1], single);
}

/// Reports why a busy room's broadcasts are not batched. Each reason is logged once, and stays in the status while the binding repeats it.
pub fn report_slow_path(node: &Node, reason: &str, remedy: &str) {
    let router = &node.engine().router;
    let new = router.counters.slow_paths.lock().report(reason, remedy, router.clock.now_ms());
    if let Some(text) = new {
        tracing::warn!(node = %router.id, "{text}");
    }
}

/// The memory limit for the backlogs of clients that keep reading, in a heap with this limit.
pub fn backlog_ceiling(node: &Node, heap_bytes: u64) -> usize {
    node.engine().backlogs.fit_into(heap_bytes);
    node.engine().backlogs.ceiling.load(Ordering::Relaxed)
}

/// Records the memory of all client backlogs, and the backlog size of each client that the binding has evicted.
pub fn report_backlog(node: &Node, bytes: usize, evicted: impl Iterator<Item = usize>) {
    let backlogs = &node.engine().backlogs;
    backlogs.bytes.store(bytes, Ordering::Relaxed);
    evicted.for_each(|bytes| backlogs.count_eviction(bytes));
}
