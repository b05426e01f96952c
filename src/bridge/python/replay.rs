//! Replay sessions. Their messages and controls go through the binding's queue, in order with all other events.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use socketioxide_core::Value;

use super::rooms::ticket_name;
use super::writer::{Recipient, Writer};
use super::{Client, Clients, Room};
use crate::bridge::Queue;
use crate::bridge::messages::Message;
use crate::engine::replay::ResumeRequest;
use crate::engine::replay::{Admission, ReplayTarget, Session};
use crate::engine::{Gate, Incomplete};
use crate::quic::wire::PayloadKind;

/// The engine's view of a client.
struct Target {
    writer: Arc<Writer>,
    recipient: Recipient,
    kind: PayloadKind,
}

/// Ends the binding's request for a verdict when it is dropped, which also happens if the client disconnects.
struct Verdict {
    queue: Arc<Queue>,
    id: u64,
    result: Result<(), Incomplete>,
}

impl Clients {
    /// Joins rooms, and replays them from the Unix time `since_ms` on. The request `id` ends with the reason in `missing` if the replay
    /// is incomplete.
    pub fn rejoin(&self, number: u64, rooms: &[Room], since_ms: Option<u64>, id: u64) {
        let verdict = Verdict { queue: Arc::clone(&self.writer.queue), id, result: Err(Incomplete::Pending) };
        let Some(client) = self.client(number) else { return };
        let _changing = client.sink.changing.lock();
        let insert = || rooms.iter().for_each(|room| self.insert_member(&client, room, None));
        let Some(session) = client.sink.replay.get() else {
            insert();
            return verdict.end(Ok(()));
        };
        let names: Vec<_> = rooms.iter().filter_map(|room| ticket_name(&client, room)).collect();
        let since = since_ms.and_then(|ms| UNIX_EPOCH.checked_add(Duration::from_millis(ms)));
        session.rejoin(&names, since, move |result| verdict.end(result));
        insert();
        session.joined(&names);
    }

    /// The connect handler has accepted a client.
    pub fn admitted(&self, number: u64) {
        self.client(number).inspect(|client| _ = client.sink.replay.get().map(Session::admitted));
    }

    /// The binding is about to write a client's DISCONNECT packet. Queues the messages that a gate holds back.
    pub fn send_held(&self, number: u64) {
        self.client(number).inspect(|client| _ = send_held(client));
    }

    /// Begins the session of a client, if replay is on. `field` is `auth.roomcast` in JSON.
    pub(super) fn open_session(&self, client: &Client, field: &str) {
        let replay = &self.table.engine().replay;
        if !replay.is_enabled() {
            return;
        }
        let field = serde_json::from_str(field).unwrap_or_else(|_| ResumeRequest::unreadable_field());
        let target = Target {
            writer: Arc::clone(&self.writer),
            recipient: client.sink.recipient.clone(),
            kind: self.kind,
        };
        if let Some((session, _)) =
            Session::open(replay, self.table.ns(), &client.sink.id, &field, Box::new(target))
        {
            let _ = client.sink.replay.set(session);
        }
    }

    /// Delivers a logged message to the clients with replay, and leaves only those in the list that get the plain event.
    pub(super) fn pass_gate(
        &self,
        gate: &mut Gate<'_>,
        clients: &mut Vec<Client>,
        has_joined: impl Fn(&Client) -> bool,
    ) {
        self.writer.merging(|| {
            clients.retain(|client| {
                let session = client.sink.replay.get();
                session.is_none_or(|session| gate.deliver(session.id, has_joined(client)) == Admission::Plain)
            });
        });
    }
}

/// Returns whether the disconnect must follow: see [`Session::before_disconnect`].
pub(super) fn send_held(client: &Client) -> bool {
    client.sink.replay.get().and_then(Session::before_disconnect).is_some()
}

impl ReplayTarget for Target {
    fn kind(&self) -> PayloadKind {
        self.kind
    }

    fn send(&self, event: Value, is_control: bool) -> bool {
        let has_capacity = || {
            !self.writer.queue.is_full()
                && self.recipient.backlog.as_ref().is_none_or(|backlog| backlog.has_capacity())
        };
        let is_sent = is_control || has_capacity();
        if is_sent {
            self.writer.put(&self.recipient, event);
        }
        is_sent
    }

    fn sends_early(&self) -> bool {
        true
    }
}

impl Verdict {
    fn end(mut self, result: Result<(), Incomplete>) {
        self.result = result;
    }
}

impl Drop for Verdict {
    fn drop(&mut self) {
        let missing = Vec::from_iter(self.result.err().map(|reason| reason.name()));
        self.queue
            .put(&Message::Done { answer_to: self.id, missing: &missing, failures: &[], error: None }, &[]);
    }
}
