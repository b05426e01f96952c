//! Fake sockets without connections, and a fake parser, for testing the adapter without socketioxide's server.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use ::socketioxide::AckError;
use bytes::Bytes;
use futures_core::{FusedStream, Stream};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use socketioxide_core::adapter::errors::SocketError;
use socketioxide_core::adapter::{
    AckStreamItem, BroadcastIter, CoreAdapter, CoreLocalAdapter, RemoteSocketData, SocketEmitter,
};
use socketioxide_core::packet::{Packet, PacketData, Str};
use socketioxide_core::parser::{Parse, ParseConfig, ParseError, ParserError, ParserState};
use socketioxide_core::{Sid, Uid, Value};

use super::super::{RoomcastAdapter, RoomcastAdapterCtr};
use crate::engine::Engine;
use crate::engine::tests::now;

pub(super) type FakeAdapter = RoomcastAdapter<FakeSockets>;

/// The sockets of one namespace, and the packets that each of them received.
#[derive(Clone)]
pub(super) struct FakeSockets {
    pub(super) path: Str,
    pub(super) server: Uid,
    pub(super) parser: FakeParser,
    pub(super) listed: Arc<Mutex<Vec<Sid>>>,
    sent: Arc<Mutex<Vec<(Sid, Value)>>>,
    pub(super) behavior: Behavior,
}

/// How sockets behave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Behavior {
    /// They acknowledge immediately.
    Good,
    /// Their buffers are full, and they acknowledge with an error.
    Full,
    /// They never acknowledge.
    Silent,
}

impl FakeSockets {
    pub(super) fn new(parser: FakeParser, behavior: Behavior) -> Self {
        Self {
            path: "/chat".into(),
            server: Uid::new(),
            parser,
            listed: Default::default(),
            sent: Default::default(),
            behavior,
        }
    }

    pub(super) fn connect(&self) -> Sid {
        let sid = Sid::new();
        self.listed().push(sid);
        sid
    }

    pub(super) fn listed(&self) -> MutexGuard<'_, Vec<Sid>> {
        self.listed.lock()
    }

    /// The packets that were sent since the last call.
    pub(super) fn sent(&self) -> Vec<(Sid, Value)> {
        std::mem::take(&mut *self.sent.lock())
    }

    /// The sockets that received a packet since the last call.
    pub(super) fn reached(&self) -> Vec<Sid> {
        self.sent().into_iter().map(|(sid, _)| sid).collect()
    }
}

impl SocketEmitter for FakeSockets {
    type AckError = AckError;
    type AckStream = FakeAcks;

    fn get_all_sids(&self, filter: impl Fn(&Sid) -> bool) -> Vec<Sid> {
        self.listed().iter().copied().filter(filter).collect()
    }

    fn get_remote_sockets(&self, sids: BroadcastIter<'_>) -> Vec<RemoteSocketData> {
        let listed = self.listed();
        let here = sids.filter(|sid| listed.contains(sid));
        here.map(|id| RemoteSocketData { id, server_id: self.server, ns: self.path.clone() }).collect()
    }

    fn send_many(&self, sids: BroadcastIter<'_>, data: Value) -> Result<(), Vec<SocketError>> {
        self.send_many_volatile(sids, data);
        if self.behavior == Behavior::Full { Err(vec![SocketError::InternalChannelFull]) } else { Ok(()) }
    }

    fn send_many_volatile(&self, sids: BroadcastIter<'_>, data: Value) {
        let listed = self.listed();
        let here = sids.filter(|sid| listed.contains(sid));
        self.sent.lock().extend(here.map(|sid| (sid, data.clone())));
    }

    fn send_many_with_ack(
        &self,
        sids: BroadcastIter<'_>,
        packet: Packet,
        _: Option<Duration>,
    ) -> (FakeAcks, u32) {
        let before = self.sent.lock().len();
        self.send_many_volatile(sids, self.parser.encode(packet));
        let ack = |(sid, value): &(Sid, Value)| {
            (*sid, if self.behavior == Behavior::Full { Err(AckError::Timeout) } else { Ok(value.clone()) })
        };
        let acks = self.sent.lock()[before..].iter().map(ack).collect();
        (FakeAcks { acks, is_silent: self.behavior == Behavior::Silent }, 0)
    }

    fn disconnect_many(&self, sids: Vec<Sid>) -> Result<(), Vec<SocketError>> {
        self.listed().retain(|sid| !sids.contains(sid));
        Ok(())
    }

    fn path(&self) -> &Str {
        &self.path
    }

    fn parser(&self) -> impl Parse {
        self.parser
    }

    fn server_id(&self) -> Uid {
        self.server
    }

    fn ack_timeout(&self) -> Duration {
        Duration::from_secs(5)
    }
}

#[derive(Debug, thiserror::Error)]
#[error("fake")]
pub(super) struct FakeError;

pub(super) struct FakeAcks {
    acks: VecDeque<AckStreamItem<AckError>>,
    is_silent: bool,
}

impl Stream for FakeAcks {
    type Item = AckStreamItem<AckError>;

    fn poll_next(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.is_silent { Poll::Pending } else { Poll::Ready(self.acks.pop_front()) }
    }
}

impl FusedStream for FakeAcks {
    fn is_terminated(&self) -> bool {
        self.acks.is_empty() && !self.is_silent
    }
}

/// Passes values through unchanged.
#[derive(Debug, Clone, Copy, Default)]
pub(super) enum FakeParser {
    #[default]
    Text,
    Bytes,
}

impl Parse for FakeParser {
    fn encode(self, packet: Packet) -> Value {
        match packet.inner {
            PacketData::Event(value, _) | PacketData::BinaryEvent(value, _) => value,
            other => panic!("not an event: {other:?}"),
        }
    }

    fn encode_value<T: ?Sized + Serialize>(self, _: &T, _: Option<&str>) -> Result<Value, ParserError> {
        Ok(match self {
            Self::Text => text("null"),
            Self::Bytes => Value::Bytes(Bytes::from_static(b"\xc0")),
        })
    }

    fn encode_default<T: ?Sized + Serialize>(self, data: &T) -> Result<Value, ParserError> {
        self.encode_value(data, None)
    }

    fn decode_str(self, _: &ParseConfig, _: &ParserState, _: Str) -> Result<Packet, ParseError> {
        Err(ParseError::InvalidData)
    }

    fn decode_bin(self, _: &ParseConfig, _: &ParserState, _: Bytes) -> Result<Packet, ParseError> {
        Err(ParseError::InvalidData)
    }

    fn decode_value<'de, T: Deserialize<'de>>(self, _: &'de mut Value, _: bool) -> Result<T, ParserError> {
        Err(ParserError::new(FakeError))
    }

    fn decode_default<'de, T: Deserialize<'de>>(self, _: Option<&'de Value>) -> Result<T, ParserError> {
        Err(ParserError::new(FakeError))
    }

    fn read_event(self, _: &Value) -> Result<&str, ParserError> {
        Err(ParserError::new(FakeError))
    }
}

pub(super) fn text(text: &'static str) -> Value {
    Value::Str(text.into(), None)
}

pub(super) fn adapter(engine: &Arc<Engine>, sockets: &FakeSockets) -> Arc<FakeAdapter> {
    let ctr = RoomcastAdapterCtr::with_engine(engine);
    let adapter = Arc::new(RoomcastAdapter::new(&ctr, CoreLocalAdapter::new(sockets.clone())));
    now(Arc::clone(&adapter).init(|| ())).unwrap();
    adapter
}
