//! Clusters that a test disturbs.
//!
//! [`Cluster::start`] runs any server of yours several times in the process of the test, without rights of any kind. When the test
//! fails, it prints what was done to the cluster, and what each server saw.
//!
//! ```no_run
//! # async fn my_server(_: roomcast::Node) -> std::net::SocketAddr { unimplemented!() }
//! use roomcast_testing::Cluster;
//!
//! # #[tokio::main]
//! # async fn main() {
//! let mut cluster = Cluster::start(3, my_server).await;
//! let (ann, bob) = (cluster.client(0).await, cluster.client(2).await);
//! cluster.partition([0], [1, 2]).await;
//! ann.emit("say", "are you there?").await;
//! cluster.heal().await;
//! assert_eq!(bob.next("said").await, "are you there?");
//! # }
//! ```
//!
//! [`Cluster`] has the servers, a [`Rule`] says what happens to packets between them, and a [`Client`] is one of their clients. All else
//! is for the tests of roomcast itself, and may change: scenarios in a simulation or with any program, and a checker that looks for
//! broken promises in the history of each.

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
pub use socketio::{Ack, Args, Client};
