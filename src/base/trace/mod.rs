//! Distributed tracing. When a server emits within a sampled trace, it propagates the [`TraceContext`], so that the work on other servers
//! is part of the same trace. Tracing is off unless a [`Tracer`] is passed to [`NodeBuilder::tracer`](crate::NodeBuilder::tracer).
//!
//! The `opentelemetry` feature provides a tracer for spans of the `tracing` crate: [`OpenTelemetry`]. The context is propagated with
//! broadcasts (including volatile ones), requests, commands and server events, including those from emitters. It is not propagated with
//! responses and acknowledgements, because the requester measures those itself.

mod context;
#[cfg(feature = "opentelemetry")]
mod opentelemetry;

use std::any::Any;

pub use self::context::{TraceContext, TraceError};
#[cfg(feature = "opentelemetry")]
pub use self::opentelemetry::OpenTelemetry;
use crate::base::ids::NodeId;

/// Connects a server to a tracing backend. It is called on the threads that emit and on the threads that read links. It must not block.
/// With replay on, it must not emit either, because it then runs under the lock of the replay log. Otherwise roomcast holds no lock.
pub trait Tracer: Send + Sync + 'static {
    /// The trace context of the current thread. `None` if there is none, or if its trace is not sampled. Called for every emit to
    /// other servers, so it should be fast.
    fn current(&self) -> Option<TraceContext>;

    /// Called before a message is sent to other servers as part of a sampled trace. `parent` is the result of [`current`](Self::current).
    /// An implementation may start a span, which other servers then see as the parent of their spans. By default there is no such span, and
    /// other servers see `parent`.
    fn emit(&self, parent: TraceContext, traced: &Traced<'_>) -> EmitSpan {
        let _ = traced;
        EmitSpan::new(parent)
    }

    /// Called when a message arrives from another server as part of a trace. Calls `deliver`, which delivers the message to local clients,
    /// in a child span of `parent`. If an implementation does not call `deliver`, or panics first, roomcast calls it.
    fn deliver(&self, parent: TraceContext, traced: &Traced<'_>, deliver: &mut dyn FnMut());
}

/// The operation that is traced.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Traced<'a> {
    /// The server or emitter on which the operation runs.
    pub node: &'a NodeId,
    /// The server or emitter that sent it. `None` on the sending side.
    pub peer: Option<&'a NodeId>,
    /// The namespace. It is `!rooms` for `watch_rooms`, and `!presence` for `watch_clients`.
    pub ns: &'a str,
    /// `broadcast`, or the name of a request or command: `deliver` (a broadcast with acknowledgement), `join`, `leave`,
    /// `disconnect`, `rooms`, `sockets`, `count`, `room_sizes`, `server_event`, `watch_rooms`, `watch_clients`.
    pub operation: &'static str,
}

/// The span of an emit. It is dropped once the message is queued for all destination servers.
#[derive(Debug)]
pub struct EmitSpan {
    context: TraceContext,
    /// Ends the span when it is dropped.
    _guard: Option<Box<dyn Any>>,
}

impl EmitSpan {
    /// A span that other servers see as the parent of theirs. If `context` is not sampled, no context is propagated.
    pub fn new(context: TraceContext) -> Self {
        Self { context, _guard: None }
    }

    /// Keeps a value until the span is dropped, for example a guard that ends it.
    pub fn keeping(self, guard: impl Any) -> Self {
        Self { _guard: Some(Box::new(guard)), ..self }
    }

    /// The context that other servers see.
    pub fn context(&self) -> TraceContext {
        self.context
    }
}
