//! Joins Socket.IO servers into one cluster, without a broker.
//!
//! Each server runs a [`Node`]. Nodes discover each other, announce which rooms they have clients in, and send each broadcast over QUIC
//! directly to the servers that need it.
//!
//! # With socketioxide
//!
//! The adapter in [`roomcast::socketioxide`](crate::socketioxide) connects a [socketioxide](https://docs.rs/socketioxide) server to the
//! cluster:
//!
//! ```no_run
//! # async fn doc() -> Result<(), Box<dyn std::error::Error>> {
//! use roomcast::socketioxide::{SocketRef, ordered, prepare};
//! use socketioxide::extract::Data;
//!
//! // Reads ROOMCAST_SECRET, ROOMCAST_LISTEN and ROOMCAST_SEEDS. Without these, the server is alone.
//! let server = roomcast::Server::from_env().await?;
//! server.io().ns("/", prepare(async |socket: SocketRef| {
//!     socket.join("lobby");
//!     socket.on("say", ordered(async |socket: SocketRef, Data::<String>(text)| {
//!         // To everyone else in the room, on every server.
//!         _ = socket.to("lobby").emit("said", &text).await;
//!     }));
//! })).await?;
//! // Needs no sticky sessions, and shuts down gracefully at SIGTERM or Ctrl-C.
//! server.listen("0.0.0.0:3000").await?;
//! # Ok(())
//! # }
//! ```
//!
//! [`Server`] also takes axum routes, and [`serve()`] runs an app that you have built yourself. [`Keys`] gives each room to one process,
//! [`status`] serves a dashboard and metrics, and [`client`] has the browser client for replay and presence.
//!
//! # With another server
//!
//! The native API provides namespaces, rooms and clients, and leaves connection handling to you:
//!
//! ```no_run
//! # async fn doc() -> Result<(), Box<dyn std::error::Error>> {
//! use roomcast::{ClusterSecret, Node};
//!
//! let node = Node::builder()
//!     .cluster("chat")
//!     .listen("0.0.0.0:7946")
//!     .seeds(["chat-1.example:7946", "chat-2.example:7946"])
//!     .secret(ClusterSecret::from_env("ROOMCAST_SECRET")?)
//!     .start()
//!     .await?;
//! let chat = node.namespace("/chat")?;
//! let client = chat.connect(|message| println!("{message:?}"));
//! client.join("lobby")?;
//! // To the members of the room on every server.
//! chat.to("lobby").emit("hello")?;
//! node.drain().await;
//! # Ok(())
//! # }
//! ```
//!
//! A process that is not a server publishes with an [`Emitter`].
//!
//! # How it works
//!
//! The servers form a full mesh. The paths below are relative to `src`.
//!
//! | part | file | job |
//! |---|---|---|
//! | gossip (chitchat) | `gossip/actor/mod.rs` | Finds the other servers, starting from the seeds. The `Membership` actor combines gossip with the state of the links, and decides which servers are peers. |
//! | peer actors (actix) | `peers/actor.rs` | There is one `PeerActor` for each other server. It chooses the connection that is the link, and starts the link's tasks. The peer's outbox outlives the link, so a new link resends what was not acknowledged. |
//! | room-registry actor (actix) | `rooms/actor.rs` | `RoomRegistry` publishes in batches which rooms have members on this server, and detects peers that have stopped publishing theirs. It owns no room: adapters hold the members, and `rooms/routes` the peers of each room. |
//! | QUIC (quinn) | `quic/endpoint.rs` | Carries gossip and messages over one UDP port, with mutual TLS. |
//!
//! **No broadcast passes through an actor.** The emitting thread delivers to local clients, looks up the peers that advertise the rooms, and
//! appends one encoded frame to each of their outboxes (`engine/router`). On the other server, the link's reader calls the adapter directly.
//!
//! ## Modules
//!
//! From the lowest layer to the highest; a module imports only from lower ones. `docs/architecture.md` has the state, threads and invariants.
//!
//! | module | content |
//! |---|---|
//! | `base`, `client` | ids, events, clocks and traces; the built browser client |
//! | `quic` | the endpoint, TLS, and the `wire` format |
//! | `platform` | the system services that a simulation replaces |
//! | `rooms` | routing: which peers need a broadcast |
//! | `peers` | links: `outbox` retransmits and evicts, `inbox` drops duplicates, `link` batches writes |
//! | `engine` | `router`, `rpc`, `presence`, `forwarding`, `keys`, whose `claims` decide which process holds a key, and `replay`, whose `verdict` decides whether a client has missed anything |
//! | `gossip` | discovery and membership: `table` declares servers suspect or dead |
//! | `node` | configuration, start, readiness and drain |
//! | `adapters`, `serve` | the native API and socketioxide; the web server for Rust, which also routes by key ([`Keys`]) |
//! | `server` | [`Server`], which joins a node, the socketioxide adapter and the web server |
//! | `ingress` | commands from emitters, HTTP and the Redis port |
//! | `status` | dashboard, metrics and probes |
//! | `bridge`, `cli` | the Rust half of the bindings in `nodejs` and `python`; the command line |

#![warn(clippy::self_named_module_files)]
#![cfg_attr(
    not(all(feature = "bridge", feature = "socketioxide")),
    expect(dead_code, reason = "parts of the engine are used by only one adapter")
)]

mod adapters;
mod base;
#[cfg(feature = "bridge")]
#[doc(hidden)]
pub mod bridge;
#[cfg(any(feature = "cli", feature = "bridge"))]
#[doc(hidden)]
pub mod cli;
pub mod client;
mod engine;
mod env;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
mod gossip;
#[cfg(feature = "events")]
mod ingress;
mod node;
mod peers;
#[doc(hidden)]
pub mod platform;
mod quic;
mod rooms;
#[cfg(feature = "status")]
mod serve;
#[cfg(all(feature = "socketioxide", feature = "status"))]
mod server;
#[cfg(feature = "status")]
pub mod status;
#[cfg(test)]
mod tests;

#[cfg(feature = "events")]
pub use adapters::native::Inform;
pub use adapters::native::{
    AckError, AckSender, Acks, AskError, Client, ClientAck, ClientId, DataError, EmitError, Gathered,
    Namespace, Presence, PresenceChange, PresenceCount, PresenceList, Present, Rooms, Selection, ServerEvent,
    ServerEventHandler, Servers, Sink, SocketInfo,
};
#[cfg(feature = "socketioxide")]
#[doc(inline)]
pub use adapters::socketioxide;
pub use base::event::{Event, Events, MemberState, RoomEvent, RoomEvents};
pub use base::ids::{Incarnation, NodeId};
#[doc(hidden)]
pub use base::parse;
#[doc(inline)]
pub use base::trace;
#[cfg(feature = "events")]
pub use engine::Incomplete;
#[cfg(feature = "status")]
pub use engine::keys::{KeyError, ReleaseReason};
pub use engine::presence::room_watch::RoomWatch;
pub use engine::router::Receipt;
pub use engine::{FlushError, Missing, MissingReason, TooManyRequests};
pub use gossip::discovery::Resolver;
pub use gossip::member::Facts;
pub use gossip::member::{Conflict, Member};
#[cfg(feature = "events")]
pub use ingress::emitter::{ConnectError, Emitter, Lost};
#[doc(inline)]
pub use node::config;
pub use node::config::Config;
pub use node::error::{DropReason, IdError, LinkError, StartError};
pub use node::files::raise_file_limit;
pub use node::{ClientSlices, Node, NodeBuilder};
pub use quic::tls::{ClusterSecret, PemFiles, SecretError};
#[cfg(feature = "events")]
pub use quic::wire::events::SocketIoParser;
#[cfg(feature = "status")]
pub use serve::{AnyServer, Keys, KeysBuilder, Serve, any_server, connections, serve};
#[cfg(all(feature = "socketioxide", feature = "status"))]
pub use server::{Server, ServerBuilder};
