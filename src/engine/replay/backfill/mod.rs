//! Fetches the messages that [sessions need](super::session::needs) from the other servers.
//!
//! [`rounds`] decides when, and [`exchange`] is the wire format. [`fetch`] and [`serve`] are its two sides, with their decisions in [`requester`],
//! [`absorb`], [`holes`] and [`responder`].

pub(super) mod absorb;
pub(super) mod exchange;
mod fetch;
mod holes;
pub(super) mod preload;
mod removals;
mod requester;
mod responder;
pub(super) mod rounds;
mod serve;
