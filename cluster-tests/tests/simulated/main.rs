//! Tests with simulated servers in virtual time. They use all processors, and their results do not depend on the load.

#![expect(clippy::unwrap_used, reason = "these are tests, also the functions that help them")]

mod announcements;
mod forwarded;
mod keys;
mod logs;
mod new_servers;
mod rebalancing;
#[path = "../real_time/reports.rs"]
mod reports;
mod scenarios;
mod seed_lists;
mod seeded;
mod services;
mod status;
mod timeline;
mod volatile;
