//! Zenoh, with peers linked directly over TCP. Batches go through a batching publisher, and single messages through an express
//! one. Both block instead of dropping.

use zenoh::bytes::Encoding;
use zenoh::pubsub::{Publisher, Subscriber};
use zenoh::qos::CongestionControl;
use zenoh::sample::Sample;
use zenoh::{Config, Session};

use super::{Place, Sink, Wire};
use crate::Outcome;
use crate::message::Message;

pub(crate) struct Zenoh {
    many: Publisher<'static>,
    single: Publisher<'static>,
    _subscriber: Subscriber<()>,
    _session: Session,
}

impl Wire for Zenoh {
    async fn open(place: Place, sink: Sink) -> Outcome<Self> {
        let (listens, to) = place.names();
        let endpoint = vec![format!("tcp/{}", place.address)];
        let (listen, connect) = if place.emits { (endpoint, vec![]) } else { (vec![], endpoint) };
        let mut config = Config::default();
        let mut set = |key: &str, value: serde_json::Value| config.insert_json5(key, &value.to_string());
        set("mode", "peer".into())?;
        set("scouting/multicast/enabled", false.into())?;
        set("scouting/gossip/enabled", false.into())?;
        set("listen/endpoints", listen.into())?;
        set("connect/endpoints", connect.into())?;
        let session = zenoh::open(config).await?;
        let take = move |sample: Sample| {
            Message::read(&sample.payload().to_bytes()).into_iter().for_each(|message| sink(message));
        };
        let subscriber = session.declare_subscriber(listens).callback(take).await?;
        let many = publisher(&session, to, false).await?;
        let single = publisher(&session, to, true).await?;
        Ok(Self { many, single, _subscriber: subscriber, _session: session })
    }

    async fn send(&mut self, messages: &[Message]) -> Outcome<()> {
        for message in messages {
            self.many.put(message.encode()).await?;
        }
        Ok(())
    }

    async fn send_now(&mut self, message: Message) -> Outcome<()> {
        self.single.put(message.encode()).await
    }
}

async fn publisher(session: &Session, to: &'static str, express: bool) -> Outcome<Publisher<'static>> {
    let publisher = session.declare_publisher(to).encoding(Encoding::ZENOH_BYTES).express(express);
    publisher.congestion_control(CongestionControl::Block).await
}
