//! The systems. Each carries messages from the emitter to the receiver, and back.

#[cfg(feature = "nats")]
pub(crate) mod nats;
pub(crate) mod quic;
#[cfg(feature = "redis")]
pub(crate) mod redis;
pub(crate) mod roomcast;
#[cfg(feature = "zenoh")]
pub(crate) mod zenoh;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use crate::Outcome;
use crate::message::Message;

/// Takes what comes from the other side, one message at a time.
pub(crate) type Sink = Arc<dyn Fn(Message) + Send + Sync>;

/// A side of a system.
#[derive(Clone, Copy)]
pub(crate) struct Place {
    /// The broker, or where the emitter listens.
    pub(crate) address: SocketAddr,
    /// Whether this is the emitter.
    pub(crate) emits: bool,
}

impl Place {
    /// Where the receiver listens: on loopback if the emitter does, and otherwise on its network.
    pub(crate) fn receiver_address(self) -> SocketAddr {
        (if self.address.ip().is_loopback() { Ipv4Addr::LOCALHOST } else { Ipv4Addr::UNSPECIFIED }, 0).into()
    }

    /// The rooms or subjects that this side listens to and sends to.
    pub(crate) fn names(self) -> (&'static str, &'static str) {
        if self.emits { ("back", "lobby") } else { ("lobby", "back") }
    }
}

/// One side of a system.
pub(crate) trait Wire: Sized + Send {
    /// Starts this side. What comes goes into the sink.
    fn open(place: Place, sink: Sink) -> impl Future<Output = Outcome<Self>> + Send;

    /// Sends all of these, in the fastest way that the system has for many. Returns when the next may be sent.
    fn send(&mut self, messages: &[Message]) -> impl Future<Output = Outcome<()>> + Send;

    /// Sends one that must not wait for others.
    fn send_now(&mut self, message: Message) -> impl Future<Output = Outcome<()>> + Send {
        async move { self.send(&[message]).await }
    }
}
