//! Logs a **run** of broadcasts before the first is delivered, so that an adapter can send them to its clients as one batch.
//!
//! The lock is held from the first message until all are delivered. The messages have one origin and ascending numbers, so a client that
//! is [held](Gate::hold) at one of them gets all later ones from the log. Only the driver and an emitter's message close a gate otherwise,
//! and neither can come in between.

use super::lock::Locked;
use super::offset::Encoded;
use super::publish::{is_replayable, message};
use super::session::gate::ClosedGate;
use super::{Gate, Replay};
use crate::base::ids::NamespaceId;
use crate::peers::link::Broadcast;
use crate::quic::wire::PayloadKind;
use crate::quic::wire::events::check_encoded;
use crate::quic::wire::flags::HAS_TRAILER;

/// The gates of a run's messages.
pub(crate) struct Gates<'a> {
    state: Locked<'a>,
    closed: Vec<Option<ClosedGate>>,
}

impl Gates<'_> {
    /// `None` for a message that is not logged.
    pub(crate) fn open(&mut self, index: usize) -> Option<Gate<'_>> {
        Some(self.closed.get(index)?.as_ref()?.reopen(&mut self.state))
    }
}

impl Replay {
    /// Begins a run of an adapter with replay.
    #[cfg(feature = "socketioxide")]
    pub(crate) fn begin_run(&self) -> Option<Gates<'_>> {
        self.is_enabled().then(|| Gates { state: self.lock(), closed: Vec::new() })
    }

    /// Like [`publish`](Self::publish), for a replayable message that the caller delivers later.
    #[cfg(feature = "socketioxide")]
    pub(crate) fn publish_in(&self, run: &mut Gates<'_>, publication: super::Publication<'_, '_>) {
        self.router.taps.copy(None, publication.header, publication.payload);
        let (gate, _) = self.publish_kept(&mut run.state, publication, |gate| gate.map(|it| it.close()));
        run.closed.push(gate);
    }

    /// Like [`receive`](Self::receive), for a run from another server, whose payloads lose their offsets. Does nothing unless all are
    /// ordinary messages of one origin.
    pub(in crate::engine) fn receive_run(
        &self,
        run: &mut [Broadcast<'_>],
        late_us: Option<u64>,
    ) -> Option<Gates<'_>> {
        let ns = NamespaceId::new(run.first()?.0.ns).ok()?;
        let read = |(header, payload): &Broadcast<'_>| {
            if header.kind == PayloadKind::Native || header.flags & HAS_TRAILER == 0 || !is_replayable(header)
            {
                return None;
            }
            let encoded = Encoded { kind: header.kind, attachments: &header.attachments, payload };
            let (offset, plain) = encoded.without_trailer()?;
            check_encoded(header.kind, &plain).ok()?;
            Some(message(&ns, offset, offset.stamp()?, header, plain))
        };
        let messages = run.iter().map(read).collect::<Option<Vec<_>>>()?;
        if !messages.is_sorted_by(|a, b| a.offset.origin == b.offset.origin && a.stamp < b.stamp) {
            return None;
        }
        let mut state = self.lock();
        let log = |((_, payload), message): (&mut Broadcast<'_>, super::log::Message)| {
            payload.clone_from(&message.payload);
            state.note_stamped(&message, late_us.is_some());
            let logged = state.log_message(message);
            state.deliver_logged(logged, late_us, |gate| gate.map(|it| it.close()))
        };
        let closed = run.iter_mut().zip(messages).map(log).collect();
        Some(Gates { state, closed })
    }
}
