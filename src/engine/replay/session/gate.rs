//! The delivery of a logged message to the local clients with replay (pure).

use std::sync::Arc;

use socketioxide_core::Value;

use super::catch_up::encode_for_client;
use crate::engine::replay::log::Entry;
use crate::engine::replay::offset::Offset;
use crate::engine::replay::{Admission, Incomplete, ReplayState, SessionId};

/// A logged message on its way to local clients. The gate decides which clients with replay get it now, and in which form.
pub(crate) struct Gate<'a> {
    pub(in crate::engine::replay) state: &'a mut ReplayState,
    pub(super) entry: Arc<Entry>,
    /// Whether a backfill has already fetched the message. Then clients with replay have received it.
    pub(super) is_repeat: bool,
    pub(super) is_late: bool,
    /// The message for clients with replay, once one has needed it.
    form: Option<Value>,
}

/// A message that has passed its gate, for a client whose earlier join is yet to be executed, or for a batch.
pub(crate) struct ClosedGate {
    entry: Arc<Entry>,
    is_repeat: bool,
    is_late: bool,
}

impl ClosedGate {
    pub(in crate::engine::replay) fn reopen<'a>(&self, state: &'a mut ReplayState) -> Gate<'a> {
        let Self { entry, is_repeat, is_late } = self;
        Gate { state, entry: Arc::clone(entry), is_repeat: *is_repeat, is_late: *is_late, form: None }
    }
}

impl Gate<'_> {
    pub(crate) fn close(&self) -> ClosedGate {
        ClosedGate { entry: Arc::clone(&self.entry), is_repeat: self.is_repeat, is_late: self.is_late }
    }

    pub(crate) fn offset(&self) -> Offset {
        self.entry.message.offset
    }

    /// See [`Unread::after`](super::held::Unread::after).
    #[cfg(feature = "bridge")]
    pub(crate) fn number(&self) -> u64 {
        self.entry.number
    }

    /// Sends the message to a client that the adapter has selected, if the gate admits it. `has_joined` is whether the client had joined
    /// when the message was emitted. The adapter sends the plain event if the result is [`Admission::Plain`].
    pub(crate) fn deliver(&mut self, id: SessionId, has_joined: bool) -> Admission {
        let message = &self.entry.message;
        let Some(session) = self.state.sessions.get_mut(id) else { return Admission::Plain };
        let admission = session.admit(message, self.is_late);
        if (self.is_repeat && !session.needs_repeat(message))
            || !(admission == Admission::Always || (admission == Admission::IfJoined && has_joined))
        {
            return admission;
        }
        if self.form.is_none() {
            self.form = encode_for_client(message);
        }
        if let Some(event) = &self.form
            && !session.send_live(event.clone())
        {
            self.hold(id);
        }
        admission
    }

    /// The event for the clients that [may share](Self::may_share) it. `None` if each client needs its own decision.
    pub(crate) fn shared_form(&mut self) -> Option<Value> {
        if self.is_repeat {
            return None;
        }
        self.form = encode_for_client(&self.entry.message);
        self.form.clone()
    }

    /// Whether [`deliver`](Self::deliver) would only send that event to a client that has joined. The adapter may then send it itself.
    pub(crate) fn may_share(&mut self, id: SessionId) -> bool {
        self.state.sessions.get_mut(id).is_some_and(|session| {
            session.connected_ms.is_some()
                && session.control.is_empty()
                && matches!(
                    session.admit(&self.entry.message, self.is_late),
                    Admission::Always | Admission::IfJoined
                )
        })
    }

    /// The payload of [`shared_form`](Self::shared_form).
    #[cfg(feature = "socketioxide")]
    pub(crate) fn shared_payload(&self) -> Option<bytes::Bytes> {
        self.entry.message.encoded().wrapped(self.offset()).filter(|_| !self.is_repeat)
    }

    /// Whether a client [may share](Self::may_share) this message and the later ones of its run. Of all rules of admission, only an
    /// exclusion in the client's gap can hold a later message but not this one.
    #[cfg(feature = "socketioxide")]
    pub(crate) fn may_share_from_here(&mut self, id: SessionId) -> bool {
        let stamp = self.entry.message.stamp;
        self.may_share(id)
            && self.state.sessions.get_mut(id).is_some_and(|it| it.gap_end.is_none_or(|end| stamp >= end))
    }

    /// A client's buffer may have been full. It gets this message and the next ones from the log.
    pub(crate) fn hold(&mut self, id: SessionId) {
        let offset = self.offset();
        self.state.with_session(id, |session, cx| session.hold(offset, cx));
    }

    /// The ids of the clients with replay that are in the message's rooms, or are joining them.
    #[cfg(feature = "socketioxide")]
    pub(crate) fn members(&self) -> impl Iterator<Item = &str> {
        self.state.sessions.members_of(&self.entry.message.rooms).map(|(_, session)| &*session.id)
    }

    /// For an adapter that delivers by itself: the ids of the clients with replay that must not get the message. `None` stands for all.
    /// `has_joins` is whether the adapter has yet to execute a join command.
    #[cfg(feature = "bridge")]
    pub(crate) fn held(&self, has_joins: bool) -> Option<Vec<&str>> {
        let message = &self.entry.message;
        let members = || self.state.sessions.members_of(&message.rooms).map(|(_, session)| session);
        let has_it = |session: &super::SessionState| self.is_repeat && !session.needs_repeat(message);
        if self.is_repeat && !has_joins && members().all(has_it) {
            return None;
        }
        let held = members().filter(|it| has_it(it) || it.admit(message, self.is_late) == Admission::Held);
        Some(held.filter(|session| !session.is_prefetch).map(|session| &*session.id).collect())
    }
}

impl ReplayState {
    /// Takes the result of adding a message to the log.
    pub(crate) fn deliver_logged<T>(
        &mut self,
        (entry, is_new): (Arc<Entry>, bool),
        late_us: Option<u64>,
        deliver: impl FnOnce(Option<&mut Gate<'_>>) -> T,
    ) -> T {
        let message = &entry.message;
        if is_new && self.sessions.may_reject(message.kind, &message.payload) {
            // A gated client is told when its replay reaches the message.
            self.report_drop(&message.rooms, Incomplete::Lost, |session| {
                !session.can_read(message.kind, &message.payload)
                    && session.is_addressed(message)
                    && session.admit(message, late_us.is_some()) != Admission::Held
            });
        }
        let mut gate =
            Gate { state: self, entry, is_repeat: !is_new, is_late: late_us.is_some(), form: None };
        let delivered = deliver(Some(&mut gate));
        self.log.evict();
        delivered
    }
}
