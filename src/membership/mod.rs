//! The members of the cluster: one list, made from gossip and from the state of the links, and a link to each member.

pub(crate) mod accept;
pub(crate) mod dialer;
pub(crate) mod discovery;
pub(crate) mod gossip;
pub(crate) mod members;
#[expect(clippy::module_inception, reason = "the actor has the name of what it does")]
pub(crate) mod membership;
pub(crate) mod progress;
pub(crate) mod servers;
