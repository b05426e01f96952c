//! Tests with complete servers in real time. They have the machine to themselves: builds and simulations belong to the other suites.

#![expect(clippy::unwrap_used, reason = "these are tests, also the functions that help them")]

#[cfg(unix)]
mod acknowledged;
mod alerts;
mod backlog_order;
mod balancer;
mod batches;
mod browser;
mod cli;
mod delivery;
mod docs;
mod forwarding;
mod goodbye;
mod groups;
mod harness;
mod last_hop;
mod late_join;
#[cfg(target_os = "linux")]
mod machines;
mod node_api;
mod nodejs;
mod presence;
mod processes;
mod redis_emitters;
mod released;
mod replay_faults;
mod reports;
mod request_forwarding_faults;
mod rust_defaults;
#[cfg(unix)]
mod scripts;
mod serve;
mod short_server;
mod shutdown;
mod socketio_clients;
mod status;
mod upstream;
