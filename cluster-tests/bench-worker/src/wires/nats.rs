//! Core NATS with the crate `async-nats` and its default settings: publish, with a flush after each batch.

use async_nats::{Client, ConnectOptions};
use futures_util::StreamExt;

use super::{Place, Sink, Wire};
use crate::Outcome;
use crate::message::Message;

pub(crate) struct Nats {
    client: Client,
    to: &'static str,
}

impl Wire for Nats {
    async fn open(place: Place, sink: Sink) -> Outcome<Self> {
        let (listens, to) = place.names();
        let options = match crate::certificate::trusted() {
            Some(certificate) => ConnectOptions::new().require_tls(true).add_root_certificates(certificate),
            None => ConnectOptions::new(),
        };
        let client = options.connect(place.address.to_string()).await?;
        let mut messages = client.subscribe(listens).await?;
        client.flush().await?;
        tokio::spawn(async move {
            while let Some(message) = messages.next().await {
                Message::read(&message.payload).into_iter().for_each(|message| sink(message));
            }
        });
        Ok(Self { client, to })
    }

    async fn send(&mut self, messages: &[Message]) -> Outcome<()> {
        for &message in messages {
            self.send_now(message).await?;
        }
        Ok(self.client.flush().await?)
    }

    /// The client's task writes the message immediately if it is otherwise idle.
    async fn send_now(&mut self, message: Message) -> Outcome<()> {
        Ok(self.client.publish(self.to, message.encode().into()).await?)
    }
}
