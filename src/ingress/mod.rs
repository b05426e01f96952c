//! Commands from external publishers: the `Emitter`, `POST /emit`, and the port for Redis emitters.

#[cfg(feature = "status")]
pub(crate) mod command;
pub(crate) mod emitter;
#[cfg(feature = "status")]
pub(crate) mod http;
#[cfg(feature = "status")]
pub(crate) mod redis;
