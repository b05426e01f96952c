//! The connections that carry forwarded clients between this server and one peer. They outlive the peer's links, and end with the peer.

use std::sync::Arc;

use parking_lot::Mutex;
use quinn::Connection;
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};

use crate::peers::close::CloseCode;
use crate::quic::endpoint::MAX_FORWARDED;
use crate::quic::trunk::Trunk;
use crate::quic::trunk::mux::Side;

pub(crate) struct PeerForwarding {
    state: Mutex<ConnectionPair>,
    dial: Arc<tokio::sync::Mutex<()>>,
    /// One for each stream that this server may open.
    permits: Arc<Semaphore>,
}

#[derive(Default)]
struct ConnectionPair {
    /// Indexed by this server's [`Side`].
    connections: [Option<ForwardingConnection>; 2],
    /// Whether the peer has crashed or gone since its last link came up.
    has_ended: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct ForwardingConnection {
    pub(crate) conn: Connection,
    pub(crate) trunk: Arc<Trunk>,
}

impl Default for PeerForwarding {
    fn default() -> Self {
        let permits = Arc::new(Semaphore::new(MAX_FORWARDED as usize));
        Self { state: Mutex::default(), dial: Arc::default(), permits }
    }
}

impl PeerForwarding {
    /// The open connection that this server has dialled.
    pub(crate) fn dialled(&self) -> Option<ForwardingConnection> {
        self.state.lock().connections[Side::Dialer as usize]
            .clone()
            .filter(|it| it.conn.close_reason().is_none())
    }

    /// Waits until no other dial is in progress.
    pub(crate) async fn turn_to_dial(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.dial).lock_owned().await
    }

    /// Takes a new connection over, or closes it if the peer has ended. A server dials only after its previous connection has ended, so
    /// that one is closed here too.
    pub(crate) fn adopt(&self, side: Side, new: ForwardingConnection) {
        let mut state = self.state.lock();
        if state.has_ended {
            new.close(CloseCode::Stale, GONE);
        } else if let Some(old) = state.connections[side as usize].replace(new) {
            old.close(CloseCode::Duplicate, "a new connection has replaced this one");
        }
    }

    /// Reserves streams. `None` at the limit.
    pub(crate) fn reserve(&self, streams: u32) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.permits).try_acquire_many_owned(streams).ok()
    }

    #[cfg(test)]
    pub(crate) fn streams(&self) -> usize {
        MAX_FORWARDED as usize - self.permits.available_permits()
    }

    pub(crate) fn trunks(&self) -> Vec<Arc<Trunk>> {
        self.state.lock().connections.iter().flatten().map(|it| Arc::clone(&it.trunk)).collect()
    }

    /// Closes both connections, and admits none until the next link. Data that has arrived is still passed on.
    pub(crate) fn end(&self) {
        self.close(CloseCode::Stale, GONE);
    }

    /// Like [`end`](Self::end), with the goodbye of this server.
    pub(crate) fn leave(&self) {
        self.close(CloseCode::Left, "the server leaves");
    }

    fn close(&self, code: CloseCode, reason: &str) {
        let mut state = self.state.lock();
        state.has_ended = true;
        for connection in state.connections.iter_mut().filter_map(Option::take) {
            connection.close(code, reason);
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.state.lock().has_ended
    }

    /// A new link refutes the peer's end.
    pub(super) fn reopen(&self) {
        self.state.lock().has_ended = false;
    }
}

impl ForwardingConnection {
    /// A second close would replace the reason of the first.
    fn close(&self, code: CloseCode, reason: &str) {
        if self.conn.close_reason().is_none() {
            code.close(&self.conn, reason);
        }
    }
}

const GONE: &str = "the server has gone";
