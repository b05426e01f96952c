//! A game sends a volatile state to each of its rooms in every tick, and then an ordinary message.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use roomcast_testing::{Cluster, Rule, Setup};

use crate::seeded;

const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
struct Game {
    rooms: usize,
    bytes: usize,
    ticks: usize,
    pause: Duration,
    /// The link's rate, or 0 without a limit.
    bytes_per_second: u64,
    loss: f64,
}

const IDLE: Game = Game {
    rooms: 60,
    bytes: 2_000,
    ticks: 3,
    pause: Duration::from_millis(200),
    bytes_per_second: 0,
    loss: 0.0,
};

/// Checks the order and the counters. Returns the number of states in each room, and the delay of the last ordinary message.
async fn play(cluster: &mut Cluster, game: Game) -> (Vec<usize>, Duration) {
    let Game { rooms, bytes, ticks, .. } = game;
    let got = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&got);
    let connect = async move |node: roomcast::Node| {
        let number = |message: Bytes| usize::from_le_bytes(*message.first_chunk().unwrap());
        let client =
            node.namespace("/game").unwrap().connect(move |message| log.lock().push(number(message)));
        (0..rooms).for_each(|room| client.join(room.to_string()).unwrap());
        client
    };
    let _client = cluster.on(1, connect).await;
    cluster.sleep(SECOND).await;
    cluster
        .disturb(0, 1, Rule { loss: game.loss, delay: SECOND / 500..SECOND / 499, ..Rule::default() })
        .await;
    cluster.simulation().limit(0, 1, game.bytes_per_second);
    let drops =
        async |node: roomcast::Node| roomcast::status::Report::collect(&node).links[0].drops["not_writable"];
    let drops_before = cluster.on(0, drops).await;
    for tick in 0..ticks {
        cluster.sleep(game.pause).await;
        let emit = async move |node: roomcast::Node| {
            let ns = node.namespace("/game").unwrap();
            for room in 0..rooms {
                let number = tick * (rooms + 1) + room;
                let mut state = vec![0; bytes];
                state[..size_of::<usize>()].copy_from_slice(&number.to_le_bytes());
                ns.to(room.to_string()).volatile().emit(state).unwrap();
            }
            ns.all().emit((tick * (rooms + 1) + rooms).to_le_bytes().to_vec()).unwrap();
        };
        cluster.on(0, emit).await;
    }
    let emitted = cluster.now();
    let is_over = || got.lock().last() == Some(&(ticks * (rooms + 1) - 1));
    cluster
        .eventually(20 * SECOND, |_| is_over().then_some(()).ok_or_else(|| format!("{game:?} goes on")))
        .await;
    let delay = cluster.now() - emitted;
    cluster.sleep(3 * SECOND).await;
    let drops = cluster.on(0, drops).await - drops_before;
    let got = got.lock();
    assert!(got.is_sorted_by(|before, after| before < after), "{game:?}");
    assert_eq!(got.len() + drops as usize, ticks * (rooms + 1), "{game:?}");
    let mut counts = vec![0; rooms + 1];
    got.iter().for_each(|number| counts[number % (rooms + 1)] += 1);
    assert_eq!(counts.pop(), Some(ticks), "ordinary messages in {game:?}");
    (counts, delay)
}

fn simulate(games: &[Game], check: impl Fn(Game, &[usize], Duration) + Sync) {
    seeded::play([1], |seed| {
        Cluster::simulate(Setup { servers: 2, seed, ..Setup::default() }, async |cluster| {
            cluster.converged().await;
            for game in games {
                let (counts, delay) = play(cluster, *game).await;
                check(*game, &counts, delay);
            }
        });
    });
}

#[test]
fn an_idle_link_delivers_every_state_in_order() {
    let games = [
        Game { rooms: 500, bytes: 100, ..IDLE },
        Game { rooms: 500, ..IDLE },
        Game { bytes: 100_000, ..IDLE },
        Game { loss: 0.01, ..IDLE },
    ];
    simulate(&games, |game, counts, _| assert_eq!(counts, vec![game.ticks; game.rooms], "{game:?}"));
}

#[test]
fn a_slow_link_starves_no_room_and_holds_no_ordinary_message_for_long() {
    let slow = Game { ticks: 50, bytes_per_second: 1_000_000, ..IDLE };
    let games = [Game { bytes: 10_000, ..slow }, Game { rooms: 100, pause: SECOND / 20, ticks: 120, ..slow }];
    simulate(&games, |game, counts, delay| {
        let fair_share = game.bytes_per_second as f64 * game.pause.as_secs_f64() * game.ticks as f64
            / (game.rooms * game.bytes) as f64;
        assert!(counts.iter().all(|count| *count as f64 >= fair_share / 3.0), "{game:?}: {counts:?}");
        assert!(delay < SECOND, "{game:?}: {delay:?} of virtual time");
    });
}
