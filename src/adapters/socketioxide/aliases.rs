//! The types of socketioxide that have an adapter, with that of roomcast by default.

use ::socketioxide as io;

use super::Adapter;

/// `socketioxide::extract::AckSender` with the adapter of roomcast.
pub type AckSender<A = Adapter> = io::extract::AckSender<A>;
/// `socketioxide::operators::BroadcastOperators` with the adapter of roomcast.
pub type BroadcastOperators<A = Adapter> = io::operators::BroadcastOperators<A>;
/// `socketioxide::operators::ConfOperators` with the adapter of roomcast.
pub type ConfOperators<'a, A = Adapter> = io::operators::ConfOperators<'a, A>;
/// `socketioxide::socket::RemoteSocket` with the adapter of roomcast.
pub type RemoteSocket<A = Adapter> = io::socket::RemoteSocket<A>;
/// `socketioxide::socket::Socket` with the adapter of roomcast.
pub type Socket<A = Adapter> = io::socket::Socket<A>;
/// `socketioxide::SocketIo` with the adapter of roomcast.
pub type SocketIo<A = Adapter> = io::SocketIo<A>;
/// `socketioxide::SocketIoBuilder` with the adapter of roomcast, which it has after `with_adapter`.
pub type SocketIoBuilder<A = Adapter> = io::SocketIoBuilder<A>;
/// `socketioxide::layer::SocketIoLayer` with the adapter of roomcast.
pub type SocketIoLayer<A = Adapter> = io::layer::SocketIoLayer<A>;
/// `socketioxide::service::SocketIoService` with the adapter of roomcast.
pub type SocketIoService<S, A = Adapter> = io::service::SocketIoService<S, A>;

/// Acknowledgements of clients.
pub mod ack {
    /// `socketioxide::ack::AckStream` with the adapter of roomcast, as a broadcast with acknowledgements gives it.
    ///
    /// The [`AckStream`](crate::adapters::socketioxide::AckStream) outside of this module is what the adapter itself gives.
    pub type AckStream<T, A = crate::adapters::socketioxide::Adapter> = ::socketioxide::ack::AckStream<T, A>;
}
