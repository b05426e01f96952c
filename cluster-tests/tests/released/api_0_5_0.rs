//! The API that 0.5.0 added: a server's flush, and the builder with larger client buffers.
//!
//! A test compiles it against the current crate; nothing runs it. This file is never edited: everything it uses is promised to users. Later
//! additions to the API get a program of their own.
//!
//! Structs marked `non_exhaustive` may gain fields, so none of them is written as a literal here.

use std::error::Error;
use std::time::Duration;

use roomcast::socketioxide::{Adapter, RoomcastAdapterCtr};
use roomcast::{FlushError, Missing, Node};
use socketioxide::{SocketIo, SocketIoBuilder};

pub fn flush(node: &Node) -> impl Future<Output = Result<(), FlushError>> + Send {
    node.flush()
}

pub fn flush_within(node: &Node) -> impl Future<Output = Result<(), FlushError>> + Send {
    node.flush_within(Duration::from_secs(1))
}

pub fn missing(error: FlushError) -> Vec<Missing> {
    error.missing
}

pub fn builder(node: &Node) -> SocketIoBuilder<Adapter> {
    let builder: roomcast::socketioxide::SocketIoBuilder = RoomcastAdapterCtr::new(node).into_builder();
    builder
}

pub fn server(node: &Node) -> SocketIo<Adapter> {
    let builder = RoomcastAdapterCtr::new(node).keep_missed().into_builder();
    let (_layer, io) = builder.max_buffer_size(8_192).ping_interval(Duration::from_secs(10)).build_layer();
    io
}

pub fn traits() {
    fn error<T: Error + Clone + Eq + Send + Sync + 'static>() {}
    error::<FlushError>();
}
