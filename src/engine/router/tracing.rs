//! Tracing spans for messages between servers. A message carries its trace context, so that its delivery on another server belongs to the
//! same trace.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::Router;
use crate::base::ids::NodeId;
use crate::base::trace::{EmitSpan, TraceContext, Traced};

impl Router {
    /// Whether a message that is sent now gets a span. Calls user code.
    #[cfg(feature = "socketioxide")]
    pub(crate) fn is_traced(&self) -> bool {
        self.tracer.get().and_then(|tracer| tracer.current()).is_some_and(|trace| trace.is_sampled())
    }

    /// Begins the span of an outgoing message. `None` if there is no sampled trace. Calls user code, so the caller must not hold locks.
    #[inline]
    pub(crate) fn begin_span(&self, ns: &str, operation: &'static str) -> Option<EmitSpan> {
        let tracer = self.tracer.get()?;
        let parent = tracer.current().filter(TraceContext::is_sampled)?;
        let span = tracer.emit(parent, &Traced { node: &self.id, peer: None, ns, operation });
        Some(span).filter(|span| span.context().is_sampled())
    }

    /// Calls `deliver` for a message from another server, in a span that belongs to the message's trace.
    #[inline]
    pub(crate) fn in_span(
        &self,
        trace: Option<TraceContext>,
        from: &NodeId,
        ns: &str,
        operation: &'static str,
        deliver: impl FnOnce(),
    ) {
        let Some((trace, tracer)) = trace.zip(self.tracer.get()) else { return deliver() };
        let deliver = Cell::new(Some(deliver));
        let mut once = || {
            if let Some(deliver) = deliver.take() {
                deliver();
            }
        };
        let traced = Traced { node: &self.id, peer: Some(from), ns, operation };
        // A panic must not end the current task, which runs a link.
        if catch_unwind(AssertUnwindSafe(|| tracer.deliver(trace, &traced, &mut once))).is_err() {
            ::tracing::error!(node = %self.id, "the tracer panicked: its trace may lack a span");
        }
        // If the tracer did not call `once`, only the span is lost, not the message.
        once();
    }
}
