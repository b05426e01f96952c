//! Lists, emits and server events of complete servers, also through outages and departures.

use tokio::time::{Instant, sleep};

use super::*;
use crate::engine::MissingReason;
use crate::node::Node;
use crate::quic::fake_network::{Network, addr};
use crate::tests::simulation::{server, simulate};

const SECOND: Duration = Duration::from_secs(1);

/// Drops all packets for some time, from now on.
fn cut_off(network: &Network, time: Duration) {
    let until = Instant::now() + time;
    network.set_rule(move |_| (Instant::now() >= until).then_some(Duration::ZERO));
}

/// The namespace of the first server, and a client of the second one in the room `game`.
async fn game([first, second]: &[Node; 2]) -> (Namespace, Client) {
    let (player, _) = client(&second.namespace("/").unwrap(), &["game"]);
    let ns = first.namespace("/").unwrap();
    sleep(SECOND).await;
    (ns, player)
}

#[test]
fn a_list_is_true_through_an_outage() {
    for (outage_s, call_s) in [(4, 0), (9, 0), (9, 6), (14, 0), (14, 3), (14, 13)] {
        simulate(async |network, nodes| {
            let (ns, _player) = game(&nodes).await;
            cut_off(&network, outage_s * SECOND);
            sleep(call_s * SECOND).await;
            let count = ns.to("game").count().await.unwrap();
            assert_eq!((count.value, &count.missing[..]), (1, &[][..]), "{call_s} s into {outage_s} s");
        });
    }
}

#[test]
fn lists_that_have_waited_for_one_server_end_in_the_order_of_their_calls() {
    simulate(async |network, nodes| {
        let (ns, _player) = game(&nodes).await;
        cut_off(&network, 60 * SECOND);
        let mut lists = Vec::new();
        for _ in 0..120 {
            let ns = ns.clone();
            lists.push(tokio::spawn(
                async move { ns.to("game").count().await.map(|_| Instant::now()).unwrap() },
            ));
            sleep(Duration::from_millis(170)).await;
        }
        assert!(futures_util::future::try_join_all(lists).await.unwrap().is_sorted());
    });
}

#[test]
fn a_list_waits_neither_beyond_its_own_timeout_nor_for_a_dead_server_without_its_clients() {
    simulate(async |network, nodes| {
        let (ns, _player) = game(&nodes).await;
        cut_off(&network, 60 * SECOND);
        let began = Instant::now();
        sleep(8 * SECOND).await;
        let reasons = |count: Gathered<u64>| Vec::from_iter(count.missing.iter().map(|it| it.reason));
        assert_eq!(reasons(ns.to("other").count().await.unwrap()), [MissingReason::Left]);
        assert_eq!(
            reasons(ns.to("game").timeout(SECOND).count().await.unwrap()),
            [MissingReason::Unreachable]
        );
        assert_eq!(began.elapsed().as_secs(), 9);

        assert_eq!(reasons(ns.to("game").count().await.unwrap()), [MissingReason::Left]);
        assert!((15..=20).contains(&began.elapsed().as_secs()), "{:?}", began.elapsed());
    });
}

#[test]
fn the_calls_of_a_new_server_wait_until_it_has_found_the_cluster() {
    simulate(async |network, nodes| {
        let (old, _player) = game(&nodes).await;
        let _handler = old.on_server_event("load", async |_: ServerEvent<()>| 7).unwrap();
        cut_off(&network, 3 * SECOND);
        let new = server(&network, 3).seeds([addr(1)]).start().await.unwrap();
        let ns = new.namespace("/").unwrap();
        let (count, loads, hasty) = tokio::join!(
            ns.to("game").count(),
            ns.servers().emit_with_ack::<u8>("load", &(), 9 * SECOND),
            ns.to("game").timeout(SECOND).count(),
        );
        assert_eq!((count.unwrap().value, loads.unwrap().value), (1, vec![(nodes[0].id().clone(), 7)]));
        assert_eq!(hasty.unwrap().missing[0].reason, MissingReason::Starting);
    });
}

#[test]
fn an_emit_after_the_drain_fails_unless_it_is_local() {
    simulate(async |_, nodes| {
        let (ns, _player) = game(&nodes).await;
        nodes[0].drain().await;
        let results =
            [ns.to("game").emit("late"), ns.to("game").leave("game"), ns.servers().emit("late", &())];
        for result in results {
            assert!(result.unwrap_err().to_string().contains("has left the cluster"));
        }
        assert!(ns.to("game").local().emit("late").is_ok());
    });
}

#[test]
fn a_drain_fails_no_server_event_of_a_server_whose_clients_join_rooms() {
    simulate(async |network, [first, second]| {
        network.set_rule(|_| Some(Duration::from_millis(2)));
        let (ns, leaving) = (first.namespace("/").unwrap(), second.namespace("/").unwrap());
        let _handler = leaving.on_server_event("load", async |_: ServerEvent<()>| ()).unwrap();
        let (visitor, _) = client(&ns, &[]);
        let drain = tokio::spawn(async move { second.drain().await });
        let mut calls = Vec::new();
        while !drain.is_finished() {
            visitor.join(format!("page-{}", calls.len())).unwrap();
            let ns = ns.clone();
            calls.push(tokio::spawn(async move {
                ns.servers().emit_with_ack::<()>("load", &(), 5 * SECOND).await
            }));
            sleep(Duration::from_millis(1)).await;
        }
        for call in calls {
            assert_eq!(call.await.unwrap().unwrap().missing, []);
        }
    });
}

#[test]
fn one_server_event_a_second_leaves_most_broadcasts_routed_by_room() {
    simulate(async |_, nodes| {
        let (ns, _player) = game(&nodes).await;
        for number in 0..1000 {
            if number % 100 == 0 {
                ns.servers().emit("tick", &()).unwrap();
            }
            ns.to("empty").emit("unwanted").unwrap();
            sleep(SECOND / 100).await;
        }
        let received = nodes[1].engine().router.counters.delivered.load(Ordering::Relaxed);
        assert!((1..=100).contains(&received), "{received} of 1000");
    });
}

#[test]
fn a_server_event_divides_the_broadcasts_for_a_join_in_its_handler() {
    for (delay_ms, outage_s) in [(1, 0), (150, 0), (1, 2), (1, 8)] {
        simulate(async |network, nodes| {
            let (ns, _player) = game(&nodes).await;
            let other = nodes[1].namespace("/").unwrap();
            let (guest, seen) = client(&other, &[]);
            let guest = Arc::new(guest);
            let admit = async move |event: ServerEvent<String>| guest.join(event.data).unwrap();
            let _handler = other.on_server_event("admit", admit).unwrap();
            let until = Instant::now() + outage_s * SECOND;
            network.set_rule(move |_| (Instant::now() >= until).then_some(Duration::from_millis(delay_ms)));
            // The second server has a member of only one of the rooms.
            for room in ["game", "private"] {
                ns.to(room).emit("before").unwrap();
                ns.servers().emit("admit", room).unwrap();
                ns.to(room).emit(format!("after {room}")).unwrap();
            }
            sleep((outage_s + 6) * SECOND).await;
            assert_eq!(take(&seen), ["after game", "after private"], "{delay_ms} ms, {outage_s} s");
        });
    }
}

#[test]
fn a_server_event_waits_for_a_server_that_may_return() {
    for (outage_s, acks, missing) in [(9, 1, 0), (14, 0, 1), (60, 0, 0)] {
        simulate(async |network, nodes| {
            let (ns, _player) = game(&nodes).await;
            let other = nodes[1].namespace("/").unwrap();
            let _handler = other.on_server_event("load", async |_: ServerEvent<()>| ()).unwrap();
            cut_off(&network, outage_s * SECOND);
            sleep(if outage_s < 60 { 7 } else { 25 } * SECOND).await;
            let result = ns.servers().emit_with_ack::<()>("load", &(), 5 * SECOND).await.unwrap();
            assert_eq!((result.value.len(), result.missing.len()), (acks, missing), "{outage_s} s");
        });
    }
}
