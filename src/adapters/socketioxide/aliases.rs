//! Aliases of socketioxide's adapter-generic types that default to the roomcast adapter.

use ::socketioxide as io;

use super::Adapter;

/// `socketioxide::extract::AckSender` with the roomcast adapter.
pub type AckSender<A = Adapter> = io::extract::AckSender<A>;
/// `socketioxide::operators::BroadcastOperators` with the roomcast adapter.
pub type BroadcastOperators<A = Adapter> = io::operators::BroadcastOperators<A>;
/// `socketioxide::operators::ConfOperators` with the roomcast adapter.
pub type ConfOperators<'a, A = Adapter> = io::operators::ConfOperators<'a, A>;
/// `socketioxide::socket::RemoteSocket` with the roomcast adapter.
pub type RemoteSocket<A = Adapter> = io::socket::RemoteSocket<A>;
/// `socketioxide::socket::Socket` with the roomcast adapter.
pub type Socket<A = Adapter> = io::socket::Socket<A>;
/// `socketioxide::SocketIo` with the roomcast adapter.
pub type SocketIo<A = Adapter> = io::SocketIo<A>;
/// `socketioxide::SocketIoBuilder` with the roomcast adapter, as returned by `with_adapter`.
pub type SocketIoBuilder<A = Adapter> = io::SocketIoBuilder<A>;
/// `socketioxide::layer::SocketIoLayer` with the roomcast adapter.
pub type SocketIoLayer<A = Adapter> = io::layer::SocketIoLayer<A>;
/// `socketioxide::service::SocketIoService` with the roomcast adapter.
pub type SocketIoService<S, A = Adapter> = io::service::SocketIoService<S, A>;

/// Client acknowledgements.
pub mod ack {
    /// `socketioxide::ack::AckStream` with the roomcast adapter, as returned by a broadcast with acknowledgements.
    ///
    /// The [`AckStream`](crate::adapters::socketioxide::AckStream) in the parent module is the adapter's own stream type.
    pub type AckStream<T, A = crate::adapters::socketioxide::Adapter> = ::socketioxide::ack::AckStream<T, A>;
}
