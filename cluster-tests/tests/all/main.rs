//! The integration tests with complete servers, in one binary.
//!
//! Tests start in alphabetical order. Keep the `*_faults` modules, which need real time, away from `addon`, which loads the machine first.
//! Simulations and builds run with a lower priority.

#![expect(clippy::unwrap_used, reason = "these are tests, also the functions that help them")]

mod addon;
mod alerts;
mod balancer;
mod browser;
mod cli;
mod delivery;
mod docs;
mod forwarding;
mod gap_oracle;
mod harness;
mod late_join;
#[cfg(target_os = "linux")]
mod machines;
mod new_servers;
mod node_api;
mod nodejs;
mod presence;
mod processes;
mod python;
mod redis_emitters;
mod reference;
mod released;
mod replay;
mod replay_faults;
mod request_forwarding_faults;
mod scenarios;
mod seeded;
mod shutdown;
mod socketio_clients;
mod status;
mod timeline;
