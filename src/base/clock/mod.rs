//! The clocks of a server: one for timeouts that excludes stalls, and the offsets to the clocks of its peers.

pub(crate) mod active;
pub(crate) mod offset;
