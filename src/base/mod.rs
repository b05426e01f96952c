//! Foundations for all other modules: ids, events, clocks, value parsers, tasks and traces. Nothing here depends on the rest of the crate.

pub(crate) mod clock;
pub(crate) mod domain;
pub(crate) mod escape;
pub(crate) mod event;
pub(crate) mod forks;
pub(crate) mod hash;
pub(crate) mod ids;
#[cfg(feature = "socketioxide")]
pub(crate) mod inline;
pub(crate) mod json;
pub mod parse;
pub(crate) mod redact;
pub(crate) mod scope;
#[cfg(feature = "status")]
pub(crate) mod socket_handlers;
pub(crate) mod tasks;
#[cfg(feature = "status")]
pub(crate) mod tcp_port;
pub mod trace;
pub(crate) mod variables;
