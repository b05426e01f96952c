//! The stamp that a server gives to the application's `since`, on the real clocks.
#![expect(clippy::disallowed_methods, reason = "the application gives `since` on the wall clock")]

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use super::*;
use crate::NodeBuilder;
use crate::base::clock::unix_us;
use crate::engine::replay::session::handle::Session;
use crate::gossip::discovery::Resolver;
use crate::quic::tls::ClusterSecret;

const DELAY: Duration = Duration::from_millis(200);

struct SlowDns;

#[async_trait::async_trait]
impl Resolver for SlowDns {
    async fn resolve(&self, _: &str, _: u16) -> std::io::Result<Vec<SocketAddr>> {
        tokio::time::sleep(DELAY).await;
        Ok(Vec::new())
    }
}

/// Other servers' messages have their Unix time as their stamp. A later stamp would omit some from the replay, and an earlier one leak some.
#[tokio::test]
#[ignore = "real time"]
async fn since_is_exact_after_a_slow_start_and_a_wait_for_the_lock() {
    let builder = NodeBuilder::new().listen("0.0.0.0:0").secret(ClusterSecret::generate().unwrap());
    let node = builder.seeds(["slow:1"]).resolver(Arc::new(SlowDns)).start().await.unwrap();
    let (replay, Server { ns, buffer, .. }) = (&node.engine().replay, Server::new());
    let (session, _) = Session::open(replay, &ns, "id", &json!({ "v": 2 }), Box::new(buffer)).unwrap();
    let (room, since) = (Some("news".into()), SystemTime::now());
    std::thread::scope(|scope| {
        let _busy = replay.lock();
        scope.spawn(|| session.rejoin(std::slice::from_ref(&room), Some(since), drop));
        std::thread::sleep(DELAY / 2);
    });
    let earliest = replay.lock().with_session(session.id, |it, _| it.rooms[&it.key(&room)].range.earliest);
    let error_us = earliest.unwrap().0.checked_signed_diff(unix_us(since)).unwrap();
    assert!(error_us.abs() < 1_000, "{error_us} µs");
}
