//! The integration tests with complete servers, in one binary.

#![expect(clippy::unwrap_used, reason = "these are tests, also the functions that help them")]

mod addon;
mod alerts;
mod balancer;
mod browser;
mod cli;
mod compatibility;
mod delivery;
mod docs;
mod forwarding;
mod forwarding_faults;
mod harness;
mod late_join;
#[cfg(target_os = "linux")]
mod machines;
mod node_api;
mod nodejs;
mod presence;
mod processes;
mod redis_emitters;
mod reference;
mod replay;
mod replay_faults;
mod replay_oracle;
mod scenarios;
mod seeded;
mod socketio_clients;
mod status;
mod timeline;
