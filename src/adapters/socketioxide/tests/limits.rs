//! Large messages: thousands of rooms, long names or large payloads. Either all clients receive them, or none.

use std::ops::Range;

use socketioxide_core::adapter::Room;

use super::*;
use crate::adapters::native::{AskError, EmitError};
use crate::quic::wire::MAX_ROOMS;

fn names(numbers: Range<usize>) -> Vec<Room> {
    numbers.map(|number| number.to_string().into()).collect()
}

fn to_all(rooms: Vec<Room>, except: Vec<Room>) -> BroadcastOptions {
    let mut opts = everyone();
    (opts.rooms, opts.except) = (rooms.into(), except.into());
    opts
}

/// Connects a socket in these rooms on each server.
fn both(pair: &Pair, rooms: &[Room]) -> [Sid; 2] {
    let [here, there] = [pair.from.connect(), pair.to.connect()];
    pair.sender.join(here, rooms.to_vec(), None);
    pair.receiver.join(there, rooms.to_vec(), None);
    [here, there]
}

#[test]
fn a_message_for_thousands_of_rooms_reaches_each_client_once() {
    let pair = Pair::new();
    let [here, there] = both(&pair, &names(0..2_000));
    both(&pair, &names(1_999..2_001));
    both(&pair, &names(60_000..60_001));
    pair.wire.sync_rooms(1);
    pair.emit(to_all(names(0..60_000), names(2_000..MAX_ROOMS))).unwrap();
    assert_eq!((pair.from.reached(), pair.wire.carry(0), pair.to.reached()), (vec![here], 1, vec![there]));
    pair.emit(to_all(vec![], names(2_000..MAX_ROOMS))).unwrap();
    assert_eq!((pair.from.reached(), pair.wire.carry(0), pair.to.reached()), (vec![here], 1, vec![there]));
}

#[test]
fn commands_name_thousands_of_rooms() {
    let pair = Pair::new();
    let sockets = both(&pair, &names(4_999..5_000));
    let rooms_of = || [&pair.sender, &pair.receiver].map(|adapter| adapter.members.lock().rooms.len());
    now(pair.sender.add_sockets(to_all(names(0..5_000), vec![]), names(0..5_000))).unwrap();
    pair.wire.carry(0);
    assert_eq!(rooms_of(), [5_000; 2]);
    now(pair.sender.del_sockets(everyone(), names(1..5_000))).unwrap();
    pair.wire.carry(0);
    assert_eq!(rooms_of(), [1; 2]);
    now(pair.sender.disconnect_socket(to_all(names(0..5_000), vec![]))).unwrap();
    pair.wire.carry(0);
    assert!(!pair.from.listed().contains(&sockets[0]) && !pair.to.listed().contains(&sockets[1]));
}

#[test]
fn a_room_that_can_be_joined_can_be_emitted_to() {
    let (pair, long) = (Pair::new(), Room::from("x".repeat(100_000)));
    let [here, there] = both(&pair, std::slice::from_ref(&long));
    pair.wire.sync_rooms(1);
    pair.emit(to_all(vec![long.clone()], vec![])).unwrap();
    assert_eq!((pair.from.reached(), pair.wire.carry(0), pair.to.reached()), (vec![here], 1, vec![there]));
    pair.emit(to_all(vec![], vec![long])).unwrap();
    assert_eq!((pair.from.reached(), pair.wire.carry(0), pair.to.reached()), (vec![], 1, vec![]));
}

/// Asserts that every operation fails with this error and changes nothing on any server.
#[track_caller]
fn is_rejected(pair: &Pair, opts: BroadcastOptions, error: EmitError) {
    let here = pair.from.connect();
    let error = AskError::from(error);
    assert_eq!(rejection(pair.emit(opts.clone())), error.to_string());
    let acks = now(pair.sender.broadcast_with_ack(event(text("[1]")), opts.clone(), None));
    assert_eq!(acks.map(drop), Err(error.clone()));
    assert_eq!(now(pair.sender.add_sockets(opts.clone(), ["new"])), Err(error.clone()));
    assert_eq!(now(pair.sender.del_sockets(opts.clone(), ["new"])), Err(error.clone()));
    assert_eq!(now(pair.sender.rooms(opts.clone())), Err(error.clone()));
    assert_eq!(rejection(now(pair.sender.disconnect_socket(opts))), error.to_string());
    assert_eq!((pair.from.reached(), pair.wire.carry(0)), (vec![], 0));
    assert!(pair.from.listed().contains(&here) && pair.sender.members.lock().rooms.is_empty());
}

#[test]
fn an_operation_over_a_limit_has_no_effect() {
    let pair = Pair::new();
    let error = EmitError::TooManyRooms { got: MAX_ROOMS + 1, limit: MAX_ROOMS };
    is_rejected(&pair, to_all(names(0..MAX_ROOMS + 1), vec![]), error.clone());
    is_rejected(&pair, to_all(vec![], names(0..MAX_ROOMS + 1)), error.clone());
    assert_eq!(now(pair.sender.add_sockets(everyone(), names(0..MAX_ROOMS + 1))), Err(error.into()));
    let error = EmitError::TooLarge { limit: 1 << 20 };
    is_rejected(&pair, to_all(vec!["x".repeat(1 << 20).into()], vec![]), error.clone());

    let large = event(Value::Str("x".repeat(1 << 20).into(), None));
    assert_eq!(rejection(now(pair.sender.broadcast(large.clone(), everyone()))), error.to_string());
    assert_eq!((pair.from.reached().len(), pair.wire.carry(0)), (pair.from.listed().len(), 0));
    // Frame limits do not apply with `.local()`.
    now(pair.sender.broadcast(large, flagged(everyone(), BroadcastFlags::Local))).unwrap();
    assert_eq!(pair.from.reached().len(), pair.from.listed().len());
}
