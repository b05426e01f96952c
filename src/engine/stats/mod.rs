//! What a server counts and remembers for its log, its metrics and the cluster report. [`counters`] holds all of it.

pub(crate) mod causes;
pub(crate) mod counters;
mod peer_losses;
pub(crate) mod rejections;
pub(crate) mod samples;
mod slow_paths;
