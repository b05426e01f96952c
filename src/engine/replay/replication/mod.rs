//! Keeps a second copy of each logged message.
//!
//! For a flush, [`replicas`] tracks the messages without a confirmed replica, and [`substitute`] copies them to another server. In a shutdown,
//! [`backup`] and then [`handover`] transfer the whole log, and [`cover`] the messages of silent servers.

mod backup;
mod cover;
pub(super) mod handover;
pub(super) mod replicas;
pub(super) mod substitute;
