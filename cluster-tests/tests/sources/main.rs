//! Checks that need no servers: the manual, programs for released versions, and the scripts of the tests. Most of them run the compiler.

#![expect(clippy::unwrap_used, reason = "these are tests, also the functions that help them")]

mod docs;
mod reference;
mod released;
#[cfg(unix)]
mod scripts;
