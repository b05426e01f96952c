//! Handshakes with other servers, for dialled and for accepted connections. `Membership` decides which connections become links.
//! The others are closed with a reason.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use actix::Addr;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};

use crate::base::tasks;
use crate::engine::Engine;
use crate::engine::forwarding::Forwarder;
use crate::gossip::actor::{Membership, Offer};
use crate::gossip::neighbours::Neighbours;
use crate::gossip::table::Instance;
use crate::peers::LinkError;
use crate::peers::actor::{NewLink, PeerActor};
use crate::peers::close::{CloseCode, ExitKind};
use crate::peers::config::LinkConfig;
use crate::peers::handshake::{self, Established, ServerIdentity};
use crate::peers::link::LinkHost;
use crate::peers::peer::count;
use crate::platform::Platform;
use crate::platform::port_probe::is_refused;

/// Extra time beyond the handshake timeout for a refusal, so that the other server still receives the reason.
const REFUSAL: Duration = Duration::from_secs(2);
/// How long a dial runs before this server probes whether the port is closed. Most servers respond within milliseconds.
const PROBE_AFTER: Duration = Duration::from_millis(200);
/// The maximum number of such probes at once, because each takes a file descriptor. Further ones wait while their dial lasts.
pub(super) const MAX_PROBES: usize = 64;

/// Dials an address. The connection becomes a link if `Membership` accepts it.
pub(super) async fn dial(
    endpoint: &quinn::Endpoint,
    addr: SocketAddr,
    identity: &ServerIdentity,
    engine: &Engine,
    limit: Duration,
    membership: &Addr<Membership>,
) -> Result<Instance, LinkError> {
    let router = &engine.router;
    let connecting = endpoint.connect(addr, &identity.cluster.server_name());
    let greeting = handshake::initiate(connecting, identity, router.config.limits, false);
    let established = tokio::time::timeout(limit, greeting).await;
    let established =
        established.map_err(|_| LinkError::Lost(format!("no answer within {} s", limit.as_secs())))??;
    let ServerIdentity { id, incarnation, advertise, .. } = established.theirs.clone();
    let offered = offer(membership, &established).await;
    match &offered {
        // The other server already takes this connection for its link, and a refusal would look like a crash. It gets the goodbye last,
        // when the remaining servers can tell it of the log handover.
        Err(LinkError::Stopping) => {
            for peer in router.peers() {
                tokio::select! {
                    () = peer.unlinked() => {}
                    _ = established.conn.closed() => {}
                }
            }
            CloseCode::Left.close(&established.conn, &ExitKind::Drained.goodbye(engine.is_idle()));
        }
        Err(error) => CloseCode::Refused.close(&established.conn, &error.to_string()),
        Ok(_) => {}
    }
    let peer = offered?;
    let _ = peer.send(NewLink(established)).await;
    Ok(Instance { id, incarnation, addr: advertise })
}

/// Awaits a dial. If it gets no response and a port probe finds the port closed, `on_closed` is called at once, and the error is
/// [`LinkError::Deserted`].
pub(super) async fn dial_and_probe(
    dial: impl Future<Output = Result<Instance, LinkError>>,
    platform: &dyn Platform,
    probes: &Semaphore,
    addr: SocketAddr,
    on_closed: impl FnOnce(),
) -> Result<Instance, LinkError> {
    let mut dial = pin!(dial);
    let probing = async {
        sleep(PROBE_AFTER).await;
        let _permit = probes.acquire().await;
        is_refused(platform, addr, None, || false).await
    };
    let is_refused = tokio::select! {
        dialled = &mut dial => return dialled,
        is_refused = probing => is_refused,
    };
    if is_refused {
        on_closed();
    }
    dial.await.map_err(|error| match error {
        LinkError::Lost(_) if is_refused => LinkError::Deserted,
        error => error,
    })
}

async fn offer(
    membership: &Addr<Membership>,
    established: &Established,
) -> Result<Addr<PeerActor>, LinkError> {
    let offer = Offer { identity: established.theirs.clone(), remote: established.conn.remote_address() };
    membership.send(offer).await.unwrap_or(Err(LinkError::Stopping))
}

/// Accepts connections until the endpoint is closed.
pub(crate) async fn accept_all(
    forwarder: Arc<Forwarder>,
    endpoint: quinn::Endpoint,
    membership: Addr<Membership>,
    config: LinkConfig,
    neighbours: Neighbours,
    is_bootstrapped: watch::Receiver<bool>,
) {
    let LinkConfig { max_handshakes, handshake_timeout, .. } = config;
    let slots = Arc::new(Semaphore::new(max_handshakes));
    while let Some(incoming) = endpoint.accept().await {
        // Under load, a QUIC retry validates the source address, so that spoofed packets cannot take the last slots.
        let is_busy = slots.available_permits() < max_handshakes.div_ceil(2);
        if is_busy && !incoming.remote_address_validated() && incoming.may_retry() {
            let _ = incoming.retry();
            continue;
        }
        let Ok(slot) = Arc::clone(&slots).try_acquire_owned() else {
            count(&forwarder.router.counters.rejected, 1);
            incoming.refuse();
            continue;
        };
        let (forwarder, membership) = (Arc::clone(&forwarder), membership.clone());
        let is_bootstrapped = is_bootstrapped.clone();
        tasks::spawn(async move {
            let (router, remote) = (&forwarder.router, incoming.remote_address());
            let deadline = Instant::now() + handshake_timeout;
            let accepted = accept(incoming, &forwarder, &membership, is_bootstrapped, deadline);
            let outcome = tokio::time::timeout_at(deadline + REFUSAL, accepted).await;
            drop(slot);
            let error = match outcome {
                Ok(Ok(None)) => return,
                Ok(Ok(Some(established))) => return forwarder.accept(established).await,
                Ok(Err(error)) if neighbours.may_explain(&error) => return,
                Ok(Err(error)) => error,
                Err(_) => LinkError::Lost("the handshake took too long".into()),
            };
            count(&router.counters.rejected, 1);
            if error.is_expected() {
                tracing::debug!(node = %router.id, %remote, %error, "incoming connection not used");
            } else if router.counters.rejections.lock().add(remote, &error, router.clock.uptime_ms()) {
                tracing::warn!(node = %router.id, %remote, %error, "rejected an incoming connection");
            }
        });
    }
}

/// Performs the handshake of an accepted connection. Returns the connection if it is for session forwarding rather than a link.
async fn accept(
    incoming: quinn::Incoming,
    forwarder: &Forwarder,
    membership: &Addr<Membership>,
    mut is_bootstrapped: watch::Receiver<bool>,
    deadline: Instant,
) -> Result<Option<Established>, LinkError> {
    let mut identity = (forwarder.identity)();
    let limits = forwarder.router.config.limits;
    let mut established = handshake::accept(incoming, &identity, limits, deadline).await?;
    if established.extensions.is_for_forwarding {
        return Ok(Some(established));
    }
    if established.theirs.is_emitter {
        // An emitter takes the member list for complete. Until then, this server has no clients either.
        let _ = is_bootstrapped.wait_for(|is_bootstrapped| *is_bootstrapped).await;
    }
    match offer(membership, &established).await {
        Ok(peer) => {
            // The first offer can decide the address of this server.
            identity.advertise = (forwarder.identity)().advertise;
            established.welcome(&identity).await?;
            let _ = peer.send(NewLink(established)).await;
            Ok(None)
        }
        Err(error) => {
            established.refuse(&error).await;
            Err(error)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::{SystemTime, UNIX_EPOCH};

    use tokio::task::JoinSet;

    use super::*;
    use crate::platform::{CpuTimes, ProbeSocket, Refusal};

    /// A machine from which every probed port is closed.
    #[derive(Default)]
    struct ClosedPorts {
        opened: AtomicUsize,
    }

    /// The refusal arrives before the second probe.
    struct Probe {
        has_sent: bool,
    }

    impl ProbeSocket for Probe {
        fn probe(&mut self) -> Option<Refusal> {
            std::mem::replace(&mut self.has_sent, true).then_some(Refusal::Host)
        }
    }

    impl Platform for ClosedPorts {
        fn probe_socket(&self, _: SocketAddr) -> Option<Box<dyn ProbeSocket>> {
            self.opened.fetch_add(1, Ordering::Relaxed);
            Some(Box::new(Probe { has_sent: false }))
        }

        fn cpu_times(&self) -> Option<CpuTimes> {
            None
        }

        fn mtu(&self) -> Option<u16> {
            None
        }

        fn wall_clock(&self) -> SystemTime {
            UNIX_EPOCH
        }
    }

    #[tokio::test(start_paused = true)]
    async fn port_probes_beyond_the_limit_wait_for_their_turn() {
        let platform = Arc::new(ClosedPorts::default());
        let probes = Arc::new(Semaphore::new(MAX_PROBES));
        let mut dials = JoinSet::new();
        for _ in 0..=MAX_PROBES {
            let platform = Arc::clone(&platform);
            let probes = Arc::clone(&probes);
            let dial = async {
                sleep(Duration::from_secs(5)).await;
                Err(LinkError::Lost("no answer".into()))
            };
            let addr = SocketAddr::from(([10, 0, 0, 1], 1));
            dials.spawn(async move { dial_and_probe(dial, &*platform, &probes, addr, || ()).await.err() });
        }
        sleep(PROBE_AFTER + Duration::from_millis(10)).await;
        assert_eq!(platform.opened.load(Ordering::Relaxed), MAX_PROBES);
        assert_eq!(dials.join_all().await, vec![Some(LinkError::Deserted); MAX_PROBES + 1]);
    }
}
