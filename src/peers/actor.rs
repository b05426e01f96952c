//! `PeerActor`: the actor for one incarnation of another server. It decides which connection is the link, and runs at most one link at a
//! time.

use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, ActorContext, AsyncContext, Context, Handler, Message, Recipient, SpawnHandle};
use tokio::runtime::Handle;

use crate::base::ids::NodeId;
use crate::base::tasks;
use crate::peers::LinkError;
use crate::peers::close::CloseCode;
use crate::peers::connection::Link;
use crate::peers::handshake::Established;
use crate::peers::link::{self, Ended, LinkHost};
use crate::peers::peer::Peer;
use crate::peers::tiebreak::{Dialled, replaces};

/// A new connection always replaces a link that has been silent for this long, in milliseconds: see [`Peer::is_quiet`].
const SILENT_LINK_MS: u64 = 1_000;
/// How long the actor waits for a replacement connection before it reports the link as down. When two servers dial each other
/// simultaneously, the first connection may be closed before the second handshake completes.
pub(super) const REPLACEMENT_GRACE: Duration = Duration::from_millis(300);

/// The close reason that a retired peer receives.
const RETIRED_REASON: &str = "it declared this server dead, or knows a newer incarnation of it";

/// Manages the link to one incarnation of another server.
pub(crate) struct PeerActor {
    own: NodeId,
    peer: Arc<Peer>,
    host: Arc<dyn LinkHost>,
    /// The runtime for link tasks, because the actor thread is reserved for actors.
    runtime: Handle,
    listener: Recipient<LinkChange>,
    /// The origin of the current link's connection.
    current: Option<Dialled>,
    /// The connection that becomes the link when the current link has ended.
    waiting: Option<Established>,
    /// The timer that reports the link as down after [`REPLACEMENT_GRACE`], unless a new link comes up first.
    down_timer: Option<SpawnHandle>,
    is_retired: bool,
}

/// Notifies the listener of a link state change.
pub(crate) struct LinkChange {
    pub(crate) peer: Arc<Peer>,
    pub(crate) change: Change,
}

impl Message for LinkChange {
    type Result = ();
}

pub(crate) enum Change {
    Up,
    /// The link has ended, and there is no new one.
    Down(Ended),
    /// The peer is retired and its last link has ended, so its slot is free.
    Retired,
}

impl PeerActor {
    pub(crate) fn new(
        own: NodeId,
        peer: Arc<Peer>,
        host: Arc<dyn LinkHost>,
        runtime: Handle,
        listener: Recipient<LinkChange>,
    ) -> Self {
        let (current, waiting, down_timer) = (None, None, None);
        Self { own, peer, host, runtime, listener, current, waiting, down_timer, is_retired: false }
    }

    fn start(&mut self, established: Established, ctx: &mut Context<Self>) {
        self.current = Some(established.dialled);
        if let Some(report) = self.down_timer.take() {
            ctx.cancel_future(report);
        }
        let since_ms = self.host.clock().now_ms();
        let link = Link::new(established.conn.clone(), since_ms, self.runtime.clone());
        // Set before the task starts, because the next message to this actor may have to close the link.
        self.peer.link_up(Arc::new(link), &established.extensions);
        self.notify(Change::Up);
        let (peer, host, actor) = (Arc::clone(&self.peer), Arc::clone(&self.host), ctx.address());
        tasks::spawn_on(&self.runtime, async move {
            _ = actor.send(link::run(established, peer, host).await).await
        });
    }

    #[expect(clippy::disallowed_methods, reason = "links change rarely, and their changes must not be lost")]
    fn notify(&self, change: Change) {
        self.listener.do_send(LinkChange { peer: Arc::clone(&self.peer), change });
    }
}

impl Actor for PeerActor {
    type Context = Context<Self>;
}

/// A new connection to this peer, after its handshake.
pub(crate) struct NewLink(pub(crate) Established);

impl Message for NewLink {
    type Result = ();
}

impl Handler<NewLink> for PeerActor {
    type Result = ();

    fn handle(&mut self, NewLink(established): NewLink, ctx: &mut Self::Context) {
        if self.is_retired {
            CloseCode::Stale.close(&established.conn, "this incarnation was replaced or has left");
            return;
        }
        let existing = self.waiting.as_ref().map(|waiting| waiting.dialled).or(self.current);
        let Some(existing) = existing else { return self.start(established, ctx) };
        // If the link is silent and the peer dials, the peer has abandoned the link. Its close frame may not arrive, because QUIC does not
        // send it while earlier packets are unacknowledged.
        let is_quiet = self.peer.is_quiet(self.host.clock().now_ms(), SILENT_LINK_MS);
        let is_abandoned = self.waiting.is_none() && is_quiet;
        if !is_abandoned && !replaces(&self.own, &self.peer.id, existing, established.dialled) {
            CloseCode::Duplicate.close(&established.conn, "another link is kept");
            return;
        }
        if let Some(waiting) = self.waiting.replace(established) {
            CloseCode::Duplicate.close(&waiting.conn, "another link is kept");
        } else if let Some(link) = self.peer.link() {
            link.close(CloseCode::Duplicate, "another link is kept");
        }
    }
}

impl Message for Ended {
    type Result = ();
}

impl Handler<Ended> for PeerActor {
    type Result = ();

    fn handle(&mut self, ended: Ended, ctx: &mut Self::Context) {
        self.current = None;
        if self.is_retired {
            self.notify(Change::Retired);
            ctx.stop();
            return;
        }
        match self.waiting.take().filter(|established| established.conn.close_reason().is_none()) {
            Some(established) => self.start(established, ctx),
            None if ended.error == LinkError::Duplicate => {
                // A timer that is due still runs after `cancel_future`, if actix handles the message of the new link in the same turn.
                let report = move |peer: &mut Self, _: &mut _| {
                    if peer.down_timer.take().is_some() {
                        peer.notify(Change::Down(ended));
                    }
                };
                self.down_timer = Some(ctx.run_later(REPLACEMENT_GRACE, report));
            }
            None => self.notify(Change::Down(ended)),
        }
    }
}

/// Closes the link and stops the actor, because the peer is permanently gone.
pub(crate) struct Retire(pub(crate) CloseCode);

impl Message for Retire {
    type Result = ();
}

impl Handler<Retire> for PeerActor {
    type Result = ();

    fn handle(&mut self, Retire(code): Retire, ctx: &mut Self::Context) {
        if std::mem::replace(&mut self.is_retired, true) {
            return;
        }
        if let Some(waiting) = self.waiting.take() {
            code.close(&waiting.conn, RETIRED_REASON);
        }
        match self.peer.link().filter(|_| self.current.is_some()) {
            Some(link) => link.close(code, RETIRED_REASON),
            None => {
                self.notify(Change::Retired);
                ctx.stop();
            }
        }
    }
}

/// Stands for a bug in the actor.
#[cfg(test)]
pub(crate) struct Panic;

#[cfg(test)]
impl Message for Panic {
    type Result = ();
}

#[cfg(test)]
impl Handler<Panic> for PeerActor {
    type Result = ();

    fn handle(&mut self, _: Panic, _: &mut Self::Context) {
        panic!("a fault in a peer's actor");
    }
}
