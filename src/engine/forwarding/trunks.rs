//! Runs the trunks of a server, reports their troubles, and flushes them when the server ends.
//!
//! All clients of a trunk share one congestion window, so packet loss limits their total rate: to about 0.8 MB/s at 1 % loss and a 20 ms
//! round trip, as measured with 200 clients between network namespaces.

use std::sync::{Arc, Weak};
use std::time::Duration;

use quinn::{Connection, RecvStream, SendStream};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::engine::router::Router;
use crate::peers::close::{CloseCode, ExitKind};
use crate::peers::liveness::EndSignal;
use crate::peers::peer::{ForwardingConnection, Peer, count};
use crate::quic::trunk::mux::Side;
use crate::quic::trunk::{Channel, Ended, Trunk};

/// A trunk that stays a bottleneck is logged at this interval.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// What a trunk needs of its server. It does not keep the server running.
pub(super) struct TrunkHost {
    pub(super) router: Weak<Router>,
    pub(super) peer: Arc<Peer>,
    pub(super) has_left: watch::Receiver<bool>,
}

impl TrunkHost {
    /// Gives the peer a trunk on this stream. The future runs it, and then closes the connection, so that the next request dials again.
    pub(super) fn start(
        self,
        side: Side,
        conn: Connection,
        stream: (SendStream, RecvStream),
        accept: impl FnMut(Channel),
    ) -> impl Future<Output = ()> {
        let (host, trunk) = (Arc::new(self), Trunk::new(side));
        let on_saturated = {
            let (host, conn) = (Arc::clone(&host), conn.clone());
            let mut next_warning = Instant::now();
            move |bytes_per_second| {
                if Instant::now() >= next_warning {
                    next_warning = Instant::now() + WARNING_INTERVAL;
                    host.report_bottleneck(&conn, bytes_per_second);
                }
            }
        };
        let running = Arc::clone(&trunk).run(conn.clone(), stream, accept, on_saturated);
        host.peer.forwarding.adopt(side, ForwardingConnection { conn: conn.clone(), trunk });
        async move {
            let ended = running.await;
            host.report_end(side, &conn, &ended);
            match ended.violation {
                Some(violation) => CloseCode::Violation.close(&conn, violation.0),
                None => CloseCode::Stale.close(&conn, "the trunk has ended"),
            }
        }
    }

    fn report_bottleneck(&self, conn: &Connection, bytes_per_second: u64) {
        let Some(router) = self.router.upgrade() else { return };
        let path = conn.stats().path;
        tracing::warn!(
            node = %router.id, peer = %self.peer.id, bytes_per_second, round_trip_ms = path.rtt.as_millis(),
            lost_packets = path.lost_packets, sent_packets = path.sent_packets,
            "forwarded clients wait for the connection to another server: check that server's load and the network's packet loss, or use \
             sticky sessions"
        );
    }

    fn report_end(&self, side: Side, conn: &Connection, ended: &Ended) {
        let Some(router) = self.router.upgrade() else { return };
        let had_goodbye = *self.has_left.borrow()
            || ExitKind::of(conn) != ExitKind::Unknown
            || self.peer.liveness().end() == Some(EndSignal::Goodbye);
        if let Some(violation) = ended.violation {
            count(&router.counters.violations, 1);
            tracing::warn!(
                node = %router.id, addr = %conn.remote_address(), %violation,
                "another server broke the forwarding protocol: the clients between the two reconnect"
            );
        } else if ended.channels > 0 && !had_goodbye {
            let owner = if side == Side::Owner { &router.id } else { &self.peer.id };
            tracing::warn!(
                node = %router.id, peer = %self.peer.id, %owner, connections = ended.channels,
                "forwarded clients reconnect, because the other server has crashed or was unreachable for too long"
            );
        }
    }
}

/// Waits until the other servers have received what is in the trunks. Cancel safe.
/// A trunk holds at most a channel's credit for each client, so an exit without a shutdown delivers no more than a socket's buffer would.
pub(super) async fn flushed(peers: &[Arc<Peer>]) {
    // As tasks, the flushes queue behind those to which a binding has just handed its last data.
    let mut flushes = tokio::task::JoinSet::new();
    for trunk in peers.iter().flat_map(|peer| peer.forwarding.trunks()) {
        flushes.spawn(async move { trunk.flushed().await });
    }
    while flushes.join_next().await.is_some() {}
}
