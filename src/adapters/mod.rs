//! The Rust adapters, which serve the clients of a namespace. The Node.js adapter is in `bridge`.

pub(crate) mod native;
#[cfg(feature = "socketioxide")]
pub mod socketioxide;
