//! Cluster membership and failure detection: derives one member list from gossip and link state, and keeps a link to each member.
//!
//! Invariant: only the pure state machine in `table` changes a member's state. `actor` performs the I/O.

pub(crate) mod actor;
pub(crate) mod chitchat;
pub(crate) mod departures;
pub(crate) mod discovery;
pub(crate) mod hosting;
pub(crate) mod member;
pub(crate) mod neighbours;
mod partial_answers;
pub(crate) mod readiness;
pub(crate) mod table;
