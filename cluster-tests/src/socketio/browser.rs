//! [`Browser`]: a test's handle for a client that behaves like the official one.

use std::ops::Deref;
use std::panic::Location;
use std::time::Duration;

use serde_json::Value;
use tokio::sync::watch;
use tokio::time::timeout;

use super::reconnecting::{Addresses, Driver, Phase, Status};
use super::{Client, DEADLINE};

/// How long a new client waits for its upgrade, which a fault can hold up.
const UPGRADE_TIME: Duration = Duration::from_secs(5);

/// A client that behaves like `socket.io-client` with `keepUp`, behind a load balancer without sticky sessions. It has all methods of
/// [`Client`].
///
/// - It starts with long-polling, and upgrades to a WebSocket at the next running server. So faults of that server affect it too.
/// - When its connection ends, it reconnects to the next running server, unless the server has disconnected or refused it. Emits wait meanwhile.
/// - It asks for a replay of up to 1,024 rooms, and reports the [verdicts](Self::verdict).
/// - It receives binary data as arrays of numbers.
pub struct Browser {
    client: Client,
    addresses: Addresses,
    /// The server to connect to, or `None` to stay offline.
    target: watch::Sender<Option<usize>>,
    status: watch::Receiver<Status>,
}

impl Browser {
    pub(crate) async fn connect(
        addresses: Addresses,
        server: usize,
        path: &str,
        namespace: &str,
        auth: Value,
    ) -> Result<Self, Value> {
        assert!(auth.is_null() || auth.is_object(), "expected an object or `()` as `auth`, not {auth}");
        let ((target, targets), (statuses, status)) =
            (watch::channel(Some(server)), watch::channel(Status::default()));
        let client = Client::spawn(|mailbox| {
            Driver::new(addresses.clone(), path, namespace, auth, mailbox, statuses).run(targets)
        });
        let mut browser = Self { client, addresses, target, status };
        browser.client.status = Some(browser.status.clone());
        browser.connected(Location::caller(), 0).await?;
        let _ = timeout(UPGRADE_TIME, browser.status.wait_for(|status| status.is_upgraded.is_some())).await;
        Ok(browser)
    }

    /// Drops the connection without a goodbye, and stays offline until [`reconnect`](Self::reconnect). Events that are still on their way to
    /// the server are lost.
    pub async fn go_offline(&self) {
        self.target.send_replace(None);
        self.until(|status| status.phase == Phase::Offline).await;
    }

    /// Drops the connection if there is one, and connects to a server, or to the next one that runs.
    ///
    /// # Panics
    /// If the server refuses the client, or no connection succeeds within 20 s.
    #[track_caller]
    pub fn reconnect(&self, server: usize) -> impl Future<Output = ()> {
        let caller = Location::caller();
        async move {
            self.go_offline().await;
            let before = self.status.borrow().connections;
            self.target.send_replace(Some(server));
            if let Err(reason) = self.connected(caller, before).await {
                panic!("{caller}: the server refuses the client: {reason}");
            }
        }
    }

    /// Waits for the verdict of a room's replay on the current connection: `"complete"`, or a reason such as `"lost"`. `None` stands for the
    /// broadcasts to the whole namespace. The replayed events have arrived by then.
    ///
    /// # Panics
    /// If no verdict arrives within 20 s. The message says what the server lacks.
    #[track_caller]
    pub fn verdict<'a>(&self, room: impl Into<Option<&'a str>>) -> impl Future<Output = String> {
        let (caller, room) = (Location::caller(), room.into().map(str::to_owned));
        async move {
            // The first ticket for the namespace follows the connection handler. A test that went offline before it would get "expired".
            let is_admitted = |status: &Status| status.connections > 1 || status.verdicts.contains_key(&None);
            let status =
                self.until(|status| status.verdicts.contains_key(&room) && is_admitted(status)).await;
            let Some(verdict) = status.verdicts.get(&room) else {
                let name = room
                    .as_ref()
                    .map_or_else(|| "the namespace".to_owned(), |room| format!("the room {room:?}"));
                panic!(
                    "{caller}: no verdict for {name} came within {DEADLINE:?}: {}",
                    status.why_no_verdict(&room)
                );
            };
            verdict.clone()
        }
    }

    /// The server that owns its session. `None` while it is not connected.
    pub fn server(&self) -> Option<usize> {
        let status = self.status.borrow();
        let Phase::Connected(server) = status.phase else { return None };
        (!status.is_outdated(&self.addresses.borrow())).then_some(server)
    }

    /// Whether it has upgraded to a WebSocket. At another server, that needs forwarding.
    pub fn is_upgraded(&self) -> bool {
        self.status.borrow().is_upgraded == Some(true)
    }

    /// Waits for a connection after the first `before` ones. The error is the server's reason for a refusal.
    async fn connected(&self, caller: &Location<'_>, before: usize) -> Result<(), Value> {
        let status = self.until(|it| it.connections > before || matches!(it.phase, Phase::Refused(_))).await;
        if let Phase::Refused(reason) = status.phase {
            return Err(reason);
        }
        assert!(status.connections > before, "{caller}: no connection within {DEADLINE:?}: {}", status.phase);
        Ok(())
    }

    /// The status when the condition holds, or at the deadline.
    async fn until(&self, holds: impl Fn(&Status) -> bool) -> Status {
        let holds = |status: &Status| holds(status) && !status.is_outdated(&self.addresses.borrow());
        match timeout(DEADLINE, self.status.clone().wait_for(holds)).await {
            Ok(Ok(status)) => status.clone(),
            _ => self.status.borrow().clone(),
        }
    }
}

impl Deref for Browser {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}
