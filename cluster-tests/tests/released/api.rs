//! The whole API of the newest release, as programs use it.
//!
//! A test compiles it against today's crate; nothing runs it. This file and those in `api/` change only after a release: what they use is
//! promised to users.
//!
//! Structs that only the library makes may gain fields, so none of them is written as a literal or taken apart here.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::error::Error;
use std::fmt::{Debug, Display};
use std::future::Future;
use std::hash::Hash;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::str::FromStr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use axum::Router;
use axum::http::request::Parts;
use axum::serve::{Listener, ListenerExt};
use bytes::Bytes;
use futures_util::stream::FusedStream;
use futures_util::{Stream, StreamExt};
use roomcast::config::{
    Config, DrainConfig, GossipConfig, LinkConfig, MembershipConfig, MissedConfig, QuicConfig, RequestsConfig,
};
use roomcast::connections::{Connection, Connections, Reader, Tracked, Writer};
use roomcast::socketioxide::{
    AckStream, Adapter, BroadcastOperators, ConfOperators, InitRes, Ordered, Prepare, RemoteSocket,
    RoomcastAdapter, RoomcastAdapterCtr, Socket, SocketIo, SocketIoBuilder, SocketIoLayer, SocketIoService,
    SocketRef, ack, in_order, ordered, prepare,
};
use roomcast::status::{
    Assessment, BrokenLink, ClusterReport, DomainReport, Incident, IncompleteCause, LinkReport, MemberReport,
    MemoryReport, Outcomes, Problem, Report, SeedReport, ServerMetrics, ServerReport, StatusServer, Traffic,
};
use roomcast::trace::{EmitSpan, TraceContext, TraceError, Traced, Tracer};
use roomcast::{
    AckError, AckSender, Acks, AnyServer, AskError, Client, ClientAck, ClientId, ClientSlices, ClusterSecret,
    Conflict, ConnectError, DataError, DropReason, EmitError, Emitter, Event, Events, Facts, FlushError,
    Gathered, IdError, Incarnation, Incomplete, Inform, KeyError, Keys, KeysBuilder, LinkError, Lost, Member,
    MemberState, Missing, MissingReason, Namespace, Node, NodeBuilder, NodeId, PemFiles, Presence,
    PresenceChange, PresenceCount, PresenceList, Present, Receipt, ReleaseReason, Resolver, RoomEvent,
    RoomEvents, RoomWatch, Rooms, SecretError, Selection, Serve, Server, ServerBuilder, ServerEvent,
    ServerEventHandler, Servers, Sink, SocketInfo, SocketIoParser, StartError, TooManyRequests, any_server,
    client, raise_file_limit,
};
use rustls::ServerConfig;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use socketioxide::extract::Data;
use socketioxide::handler::ConnectHandler;
use tokio::io::{AsyncRead, AsyncWrite, Join};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

type AnyResult = Result<(), Box<dyn Error>>;

#[path = "api/adapter.rs"]
pub mod adapter;
#[path = "api/emitter.rs"]
pub mod emitter;
#[path = "api/events.rs"]
pub mod events;
#[path = "api/ids.rs"]
pub mod ids;
#[path = "api/keys.rs"]
pub mod keys;
#[path = "api/native.rs"]
pub mod native;
#[path = "api/presence.rs"]
pub mod presence;
#[path = "api/replay.rs"]
pub mod replay;
#[path = "api/server.rs"]
pub mod server;
#[path = "api/settings.rs"]
pub mod settings;
#[path = "api/status.rs"]
pub mod status;
#[path = "api/tracing.rs"]
pub mod tracing;
#[path = "api/traits.rs"]
pub mod traits;
#[path = "api/web.rs"]
pub mod web;
