//! A tracer that creates `tracing` spans for a `tracing-opentelemetry` layer to record.

use opentelemetry::Context;
use opentelemetry::trace::{SpanContext, SpanId, TraceContextExt, TraceFlags, TraceId, TraceState};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

use super::{EmitSpan, TraceContext, Traced, Tracer};

/// A [`Tracer`] for the OpenTelemetry layer of the `tracing` crate. An emit uses the current span's context, and falls back to
/// OpenTelemetry's own current context.
///
/// An emit creates a `roomcast.emit` span, and its delivery on another server creates a `roomcast.deliver` child span. Both have the level
/// `INFO`, the target `roomcast::trace`, and the fields `node`, `peer`, `ns` and `operation`.
///
/// ```no_run
/// # async fn doc() -> Result<(), Box<dyn std::error::Error>> {
/// use roomcast::trace::OpenTelemetry;
///
/// let node = roomcast::Node::from_env()?.tracer(OpenTelemetry::new()).start().await?;
/// # Ok(())
/// # }
/// ```
///
/// The application sets up the exporter, the sampler and the layer (`tracing_opentelemetry::layer()` of version 0.34, which roomcast uses).
/// The server that starts a trace decides whether it is sampled.
#[derive(Debug, Clone, Copy, Default)]
pub struct OpenTelemetry(());

impl OpenTelemetry {
    /// Creates the tracer. It has no settings.
    pub fn new() -> Self {
        Self::default()
    }
}

impl Tracer for OpenTelemetry {
    fn current(&self) -> Option<TraceContext> {
        let span = Span::current();
        let context = if span.is_none() { None } else { sampled(&span.context()) };
        context.or_else(|| Context::map_current(sampled))
    }

    fn emit(&self, parent: TraceContext, traced: &Traced<'_>) -> EmitSpan {
        let Traced { node, ns, operation, .. } = *traced;
        let span = tracing::info_span!(
            target: "roomcast::trace", "roomcast.emit", %node, ns, operation, otel.kind = "producer"
        );
        // If the new span is filtered out or not sampled, the surrounding span stays the parent.
        let context = sampled(&span.context()).unwrap_or(parent);
        EmitSpan::new(context).keeping(span)
    }

    fn deliver(&self, parent: TraceContext, traced: &Traced<'_>, deliver: &mut dyn FnMut()) {
        let Traced { node, peer, ns, operation } = *traced;
        let span = tracing::info_span!(
            target: "roomcast::trace", parent: None, "roomcast.deliver", %node, peer = peer.map(tracing::field::display),
            ns, operation, otel.kind = "consumer"
        );
        let remote = SpanContext::new(
            TraceId::from_bytes(parent.trace_id()),
            SpanId::from_bytes(parent.span_id()),
            TraceFlags::new(parent.flags()),
            true,
            TraceState::default(),
        );
        // Fails without an OpenTelemetry layer. Then nothing is traced.
        let _ = span.set_parent(Context::new().with_remote_span_context(remote));
        span.in_scope(deliver);
    }
}

/// The trace context of an OpenTelemetry context, if it is sampled.
fn sampled(context: &Context) -> Option<TraceContext> {
    let span = context.span();
    let span = span.span_context();
    if !span.is_sampled() {
        return None;
    }
    TraceContext::new(span.trace_id().to_bytes(), span.span_id().to_bytes(), span.trace_flags().to_u8()).ok()
}
