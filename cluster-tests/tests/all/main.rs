//! The tests with whole servers, in one binary.

#![expect(clippy::unwrap_used, reason = "these are tests, also the functions that help them")]

mod addon;
mod alarms;
mod any_server;
mod at_the_client;
mod balancer;
mod browser;
mod clients;
mod commands;
mod histories;
mod joins;
mod kit;
#[cfg(target_os = "linux")]
mod machines;
mod nodejs;
mod nodes;
mod pages;
mod presence;
mod program;
mod redis_emitters;
mod released;
mod replay;
mod returns;
mod roaming;
mod scenarios;
mod seeded;
mod status;
mod timeline;
