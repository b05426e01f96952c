//! The adapters in Rust, which serve the clients of a namespace. The one for Node.js is in `bridge`.

pub(crate) mod native;
#[cfg(feature = "socketioxide")]
pub mod socketioxide;
