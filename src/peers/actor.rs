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
const QUIET_MS: u64 = 1_000;
/// How long the actor waits for a replacement connection before it reports the link as down. When two servers dial each other
/// simultaneously, the first connection may be closed before the second handshake completes.
pub(super) const REPLACED: Duration = Duration::from_millis(300);

/// The close reason that a retired peer receives.
const RETIRED: &str = "it declared this server dead, or knows a newer incarnation of it";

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
    /// The timer that reports the link as down after [`REPLACED`], unless a new link comes up first.
    late_report: Option<SpawnHandle>,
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
    ShutdownGuard,
}

impl PeerActor {
    pub(crate) fn new(
        own: NodeId,
        peer: Arc<Peer>,
        host: Arc<dyn LinkHost>,
        runtime: Handle,
        listener: Recipient<LinkChange>,
    ) -> Self {
        let (current, waiting, late_report) = (None, None, None);
        Self { own, peer, host, runtime, listener, current, waiting, late_report, is_retired: false }
    }

    fn start(&mut self, greeted: Established, ctx: &mut Context<Self>) {
        self.current = Some(greeted.dialled);
        if let Some(report) = self.late_report.take() {
            ctx.cancel_future(report);
        }
        let since_ms = self.host.clock().now_ms();
        let link = Link::new(
            greeted.conn.clone(),
            since_ms,
            Arc::<Peer>::downgrade(&self.peer),
            self.runtime.clone(),
        );
        // Set before the task starts, because the next message to this actor may have to close the link.
        self.peer.link_up(Arc::new(link), &greeted.extensions);
        self.tell(Change::Up);
        let (peer, host, actor) = (Arc::clone(&self.peer), Arc::clone(&self.host), ctx.address());
        tasks::spawn_on(
            &self.runtime,
            async move { _ = actor.send(link::run(greeted, peer, host).await).await },
        );
    }

    #[expect(clippy::disallowed_methods, reason = "links change rarely, and their changes must not be lost")]
    fn tell(&self, change: Change) {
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

    fn handle(&mut self, NewLink(greeted): NewLink, ctx: &mut Self::Context) {
        if self.is_retired {
            CloseCode::Stale.close(&greeted.conn, "this incarnation was replaced or has left");
            return;
        }
        let rival = self.waiting.as_ref().map(|waiting| waiting.dialled).or(self.current);
        let Some(rival) = rival else { return self.start(greeted, ctx) };
        // If the link is silent and the peer dials, the peer has abandoned the link. Its close frame may not arrive, because QUIC does not
        // send it while earlier packets are unacknowledged.
        let is_quiet = self.peer.is_quiet(self.host.clock().now_ms(), QUIET_MS);
        let is_given_up = self.waiting.is_none() && is_quiet;
        if !is_given_up && !replaces(&self.own, &self.peer.id, rival, greeted.dialled) {
            CloseCode::Duplicate.close(&greeted.conn, "another link is kept");
            return;
        }
        if let Some(waiting) = self.waiting.replace(greeted) {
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
            self.tell(Change::ShutdownGuard);
            ctx.stop();
            return;
        }
        match self.waiting.take().filter(|greeted| greeted.conn.close_reason().is_none()) {
            Some(greeted) => self.start(greeted, ctx),
            None if ended.error == LinkError::Duplicate => {
                // A timer that is due still runs after `cancel_future`, if actix handles the message of the new link in the same turn.
                let report = move |peer: &mut Self, _: &mut _| {
                    if peer.late_report.take().is_some() {
                        peer.tell(Change::Down(ended));
                    }
                };
                self.late_report = Some(ctx.run_later(REPLACED, report));
            }
            None => self.tell(Change::Down(ended)),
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
            code.close(&waiting.conn, RETIRED);
        }
        match self.peer.link().filter(|_| self.current.is_some()) {
            Some(link) => link.close(code, RETIRED),
            None => {
                self.tell(Change::ShutdownGuard);
                ctx.stop();
            }
        }
    }
}
