//! Test clusters with fault injection: partitions, delays, packet loss, stalls and crashes.
//!
//! [`Cluster::serve`] runs several instances of your server in the test process, and needs neither root nor containers. When a test fails,
//! it prints a trace of the injected faults and of each server's events.
//!
//! ```no_run
//! # async fn my_server(_: roomcast::Node, _: tokio::net::TcpListener) -> std::io::Result<()> { unimplemented!() }
//! use roomcast_testing::Cluster;
//!
//! # #[tokio::main]
//! # async fn main() {
//! let mut cluster = Cluster::serve(3, my_server).await;
//! let (ann, bob) = (cluster.client(0).await, cluster.client(2).await);
//! cluster.partition([0], [1, 2]).await;
//! ann.emit("say", "are you there?").await;
//! cluster.heal().await;
//! assert_eq!(bob.next("said").await, "are you there?");
//! # }
//! ```
//!
//! [`Cluster`] controls the servers, a [`Rule`] describes the network faults between two of them, and a [`Client`] is a Socket.IO client.
//! A [`Browser`] also starts with long-polling, reconnects and gets replays.
//! Everything else exists for roomcast's own tests and may change: scenarios that run in a simulation or against any program, and a checker
//! that verifies the delivery guarantees against their history.

#[doc(hidden)]
pub mod agent;
#[doc(hidden)]
pub mod backend;
#[doc(hidden)]
pub mod checker;
#[doc(hidden)]
pub mod cluster;
mod event_log;
#[doc(hidden)]
pub mod history;
mod local;
#[doc(hidden)]
pub mod network;
#[cfg(unix)]
mod programs;
#[doc(hidden)]
pub mod relay;
mod runtime;
#[doc(hidden)]
pub mod scenarios;
#[doc(hidden)]
pub mod simulation;
#[doc(hidden)]
pub mod socketio;
#[doc(hidden)]
pub mod timeline;

#[doc(inline)]
pub use cluster::Cluster;
#[doc(hidden)]
pub use cluster::Setup;
#[doc(inline)]
pub use network::Rule;
#[doc(inline)]
pub use socketio::{Ack, Args, Binary, Browser, Client};
