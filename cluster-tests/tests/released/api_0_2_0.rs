//! The API that 0.1.1 and 0.2.0 added, and the parts of the older API that `api.rs` leaves out, as programs for 0.2.0 use it.
//!
//! A test compiles it against the current crate; nothing runs it. This file and those in `api_0_2_0/` are never edited: everything they use
//! is promised to users. Later additions to the API get a program of their own.
//!
//! Structs marked `non_exhaustive` may gain fields, so none of them is written as a literal here.

use std::convert::Infallible;
use std::error::Error;
use std::fmt::Debug;
use std::hash::Hash;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use roomcast::config::{MembershipConfig, MissedConfig};
use roomcast::connections::{Connection, Connections, Reader, Writer};
use roomcast::socketioxide::{
    AckSender, Adapter, BroadcastOperators, ConfOperators, RemoteSocket, RoomcastAdapter, RoomcastAdapterCtr,
    Socket, SocketIo, SocketIoBuilder, SocketIoLayer, SocketIoService, SocketRef, ack, in_order,
};
use roomcast::status::{LinkReport, MemoryReport, Report, StatusServer, Traffic, serve_on};
use roomcast::trace::{EmitSpan, TraceError, Traced};
use roomcast::{
    AckError, AnyServer, AskError, Config, DataError, EmitError, Emitter, Facts, Inform, LinkError, Lost,
    Missing, Namespace, Node, NodeId, Presence, PresenceChange, PresenceCount, PresenceList, Present,
    RoomEvent, Selection, SocketInfo, SocketIoParser, TooManyRequests, any_server, raise_file_limit,
};
use socketioxide::extract::Data;
use socketioxide::handler::ConnectHandler;
use tokio::io::{AsyncRead, AsyncWrite, Join};
use tokio::net::{TcpListener, TcpStream};

type AnyResult = Result<(), Box<dyn Error>>;

#[path = "api_0_2_0/adapter.rs"]
pub mod adapter;
#[path = "api_0_2_0/presence.rs"]
pub mod presence;
#[path = "api_0_2_0/replay.rs"]
pub mod replay;
#[path = "api_0_2_0/server.rs"]
pub mod server;
#[path = "api_0_2_0/traits.rs"]
pub mod traits;
