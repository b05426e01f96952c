//! Workarounds for faults of socketioxide 0.19.2 and engineioxide 0.18.2.
//!
//! Each test is in `cluster-tests/tests/real_time/upstream.rs`, and shows the fault without roomcast. `.ci/full newest` runs the tests with
//! the newest versions. When one fails there, require that version, and remove the workaround once none of its tests is left.
//!
//! | test | workaround |
//! |---|---|
//! | `an_upgrade_after_a_full_poll_loses_a_packet` | `serve/layer/polling.rs`, and [`unguarded`] without that layer |
//! | `a_ping_that_is_due_during_an_upgrade_is_skipped` | the extra ping in `serve/layer/polling.rs` |
//! | `a_ping_that_finds_the_buffer_full_ends_the_session` | [`overflow`], with the estimate in `engine/backlog/fill.rs` |
//! | `an_upgrade_stalls_while_the_buffer_is_full` | the same |
//! | `a_broadcast_does_not_say_whose_buffer_was_full` | [`drops`], and the retry in `shared.rs` |
//! | `a_socket_with_a_full_buffer_cannot_be_disconnected` | `kick` in [`disconnect`] |
//! | `a_dynamic_namespace_is_created_for_each_client_that_enters_it_at_once` | `retire` in [`disconnect`] |
//! | `a_socket_stays_if_its_disconnect_handler_panics` | `expect_removal` in [`departures`] |
//! | `a_volatile_packet_follows_newer_ones` | `enqueue_volatile` in `backlog.rs` |

pub(super) mod departures;
mod disconnect;
mod drops;
pub(super) mod overflow;
pub(super) mod unguarded;
