//! roomcast through its native API: an emit to a room for each message.

use bytes::Bytes;
use roomcast::{Client, ClusterSecret, Namespace, Node};

use super::{Place, Sink, Wire};
use crate::Outcome;
use crate::message::Message;

/// The secret protects nothing: these servers run for seconds, on loopback or a private network.
pub(crate) const SECRET: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";

pub(crate) struct Roomcast {
    _node: Node,
    space: Namespace,
    to: &'static str,
    _client: Client,
}

impl Wire for Roomcast {
    async fn open(place: Place, sink: Sink) -> Outcome<Self> {
        let (listens, to) = place.names();
        let builder = Node::builder().cluster("bench").secret(ClusterSecret::parse(SECRET)?);
        let node = if place.emits {
            builder.id("emitter").listen(place.address).start().await?
        } else {
            builder.id("receiver").listen(place.receiver_address()).seeds([place.address]).start().await?
        };
        let space = node.namespace("/bench")?;
        let client = space.connect(move |message: Bytes| {
            Message::read(&message).into_iter().for_each(|message| sink(message));
        });
        client.join(listens)?;
        Ok(Self { _node: node, space, to, _client: client })
    }

    async fn send(&mut self, messages: &[Message]) -> Outcome<()> {
        for message in messages {
            let receipt = self.space.to(self.to).emit(message.encode())?;
            if !receipt.dropped.is_empty() {
                return Err(format!("messages were dropped: {:?}", receipt.dropped).into());
            }
        }
        Ok(())
    }
}
