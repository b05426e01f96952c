//! The members of the cluster: one list, made from gossip and from the state of the links, and a link to each member.

#[expect(clippy::module_inception, reason = "the actor has the name of what it does")]
pub(crate) mod actor;
pub(crate) mod chitchat;
pub(crate) mod discovery;
pub(crate) mod member;
pub(crate) mod readiness;
pub(crate) mod table;
