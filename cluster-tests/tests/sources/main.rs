//! Checks that need no servers: the manual, copied constants, and programs for the newest release. Most of them run the compiler.

#![expect(clippy::unwrap_used, reason = "these are tests, also the functions that help them")]

mod constants;
mod docs;
mod reference;
mod released;
mod source;
