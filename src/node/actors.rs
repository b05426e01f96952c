//! The actors of a server. They run on a thread of their own, because programs have no actix `System`.

use std::io;
use std::time::Duration;

use actix::{Actor, Addr, System};
use tokio::sync::oneshot;

use crate::gossip::actor::{Deps, Membership, Tried};
use crate::rooms::actor::{Ping, RoomRegistry, Stop};

/// An actor that does not answer within this time counts as stuck.
pub(super) const ANSWER_TIME: Duration = Duration::from_secs(5);

pub(crate) struct Actors {
    pub(crate) membership: Addr<Membership>,
    registry: Addr<RoomRegistry>,
    /// The system of the thread. `None` if the actors run in the system of the caller.
    system: Option<System>,
}

impl Actors {
    /// Starts the actors on a thread of their own, or with `here` in the actix system of the calling thread.
    pub(crate) async fn start(deps: Deps, here: bool) -> io::Result<Self> {
        if here {
            return Ok(Self::launch(deps, None));
        }
        let (ready_tx, ready) = oneshot::channel();
        std::thread::Builder::new().name(format!("roomcast-{}", deps.engine.router.id)).spawn(move || {
            let runner = System::new();
            runner.block_on(async move {
                if ready_tx.send(Self::launch(deps, System::try_current())).is_err() {
                    // The caller has given up.
                    System::current().stop();
                }
            });
            let _ = runner.run();
        })?;
        ready.await.map_err(io::Error::other)
    }

    fn launch(deps: Deps, system: Option<System>) -> Self {
        let registry = RoomRegistry::new(deps.engine.router.clone()).start();
        Self { membership: Membership::new(deps).start(), registry, system }
    }

    /// The name of an actor that has ended, if there is one.
    pub(crate) fn ended(&self) -> Option<&'static str> {
        let actors =
            [("membership", self.membership.connected()), ("room registry", self.registry.connected())];
        actors.into_iter().find(|(_, runs)| !runs).map(|(name, _)| name)
    }

    /// The name of an actor that does not answer, if there is one.
    pub(crate) async fn stuck(&self) -> Option<&'static str> {
        let membership = tokio::time::timeout(ANSWER_TIME, self.membership.send(Ping));
        let registry = tokio::time::timeout(ANSWER_TIME, self.registry.send(Ping));
        match tokio::join!(membership, registry) {
            (Ok(Ok(())), Ok(Ok(()))) => None,
            (Ok(Ok(())), _) => Some("room registry"),
            _ => Some("membership"),
        }
    }

    /// The addresses that were tried in vain, with the reasons.
    pub(crate) async fn tried(&self) -> Option<String> {
        tokio::time::timeout(ANSWER_TIME, self.membership.send(Tried)).await.ok()?.ok()?
    }

    #[cfg(test)]
    pub(crate) async fn end_registry(&self) {
        let _ = self.registry.send(Stop).await;
    }

    /// Ends the actors and their thread. `Membership` ends by itself when the server has stopped.
    #[expect(clippy::disallowed_methods, reason = "it must hear of it, however full its mailbox is")]
    pub(crate) fn stop(&self) {
        match &self.system {
            Some(system) => system.stop(),
            None => self.registry.do_send(Stop),
        }
    }
}
