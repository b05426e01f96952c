//! Redis pub/sub with the crate `redis`: a batch is a pipeline of PUBLISH commands, and several batches are in flight.

use std::collections::VecDeque;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt};
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Pipeline, RedisResult};
use tokio::task::unconstrained;

use super::{Place, Sink, Wire};
use crate::Outcome;
use crate::message::Message;

/// Batches that may await their responses. The connection queues up to 50 without waiting, so each is queued when it is first polled.
const IN_FLIGHT: usize = 32;

pub(crate) struct Redis {
    connection: MultiplexedConnection,
    responses: VecDeque<BoxFuture<'static, RedisResult<()>>>,
    to: &'static str,
}

impl Wire for Redis {
    async fn open(place: Place, sink: Sink) -> Outcome<Self> {
        let (listens, to) = place.names();
        let client = crate::redis_client::open(place.address, "resp2")?;
        let config = AsyncConnectionConfig::new().set_response_timeout(None);
        let connection = client.get_multiplexed_async_connection_with_config(&config).await?;
        let mut subscription = client.get_async_pubsub().await?;
        subscription.subscribe(listens).await?;
        let mut messages = subscription.into_on_message();
        tokio::spawn(async move {
            while let Some(message) = messages.next().await {
                Message::read(message.get_payload_bytes()).into_iter().for_each(|message| sink(message));
            }
        });
        Ok(Self { connection, responses: VecDeque::new(), to })
    }

    async fn send(&mut self, messages: &[Message]) -> Outcome<()> {
        let (pipeline, mut connection) = (self.pipeline(messages), self.connection.clone());
        let mut response = unconstrained(async move { pipeline.query_async(&mut connection).await }).boxed();
        // The first poll keeps the batches in order.
        match (&mut response).now_or_never() {
            Some(result) => result?,
            None => self.responses.push_back(response),
        }
        if self.responses.len() >= IN_FLIGHT
            && let Some(oldest) = self.responses.pop_front()
        {
            oldest.await?;
        }
        Ok(())
    }

    /// Does not wait for the response, as the next message may be due earlier.
    async fn send_now(&mut self, message: Message) -> Outcome<()> {
        let (pipeline, mut connection) = (self.pipeline(&[message]), self.connection.clone());
        // The emitter detects a failed publish as a lost message, and exits.
        tokio::spawn(async move { pipeline.query_async::<()>(&mut connection).await });
        Ok(())
    }
}

impl Redis {
    fn pipeline(&self, messages: &[Message]) -> Pipeline {
        let mut pipeline = Pipeline::with_capacity(messages.len());
        for message in messages {
            pipeline.publish(self.to, message.encode()).ignore();
        }
        pipeline
    }
}
