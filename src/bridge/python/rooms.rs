//! Joins and leaves. The number 7 and the text "7" are different rooms with the same name, and the flags of a message say which it means.

use std::sync::atomic::Ordering;

use parking_lot::Mutex;
use serde_json::Value;

use super::{Client, Clients};
use crate::base::hash::HashMap;
use crate::engine::replay::RoomName;
use crate::engine::room_names::RoomNames;
use crate::quic::wire::flags::{NUMBERS, TEXTS};

/// A room as the application names it.
pub struct Room {
    pub(super) name: String,
    /// [`NUMBERS`] or [`TEXTS`] for a numeric name, otherwise 0.
    flag: u8,
}

/// The flags of a client's rooms with numeric names.
#[derive(Default)]
pub(super) struct RoomTypes(Mutex<HashMap<String, u8>>);

impl Room {
    pub fn text(name: String) -> Self {
        let is_numeric = name.parse::<i64>().is_ok_and(|number| number.to_string() == name);
        Self { name, flag: if is_numeric { TEXTS } else { 0 } }
    }

    pub fn number(number: i64) -> Self {
        Self { name: number.to_string(), flag: NUMBERS }
    }

    /// The rooms that a name means in a message with these flags.
    pub(super) fn meant(name: &str, flags: u8) -> Vec<Self> {
        let text = Self::text(name.to_owned());
        let number = || Self { name: name.to_owned(), flag: NUMBERS };
        match flags & (NUMBERS | TEXTS) {
            types if types == TEXTS || text.flag == 0 => vec![text],
            NUMBERS => vec![number()],
            _ => vec![text, number()],
        }
    }

    /// Whether a message with this room's name and these flags means it.
    pub(super) fn is_meant_by(&self, flags: u8) -> bool {
        self.flag == 0 || flags & (NUMBERS | TEXTS) == 0 || flags & self.flag != 0
    }

    pub(super) fn to_json(&self) -> Value {
        let number = self.name.parse::<i64>().ok().filter(|_| self.flag == NUMBERS);
        number.map_or_else(|| self.name.as_str().into(), Value::from)
    }

    /// The flags of a message that names these rooms.
    pub(super) fn flags<'a>(rooms: impl IntoIterator<Item = &'a Self>) -> u8 {
        let flags = rooms.into_iter().fold(0, |flags, room| flags | room.flag);
        if flags == NUMBERS | TEXTS { 0 } else { flags }
    }
}

/// The name under which a room has a ticket. The room of the client's own id has none.
pub(super) fn ticket_name(client: &Client, room: &Room) -> Option<RoomName> {
    (*room.name != *client.sink.id).then(|| Some(room.name.as_str().into()))
}

/// A client's rooms with these names as a JSON array for Node.js, if any of them is a number.
pub(super) fn typed_rooms(client: &Client, names: &[String]) -> Option<Value> {
    let types = client.sink.types.0.lock();
    let meant = |name: &String| {
        // JavaScript would round a larger number, and so name another room.
        let is_exact = name.parse::<i64>().is_ok_and(|number| number.unsigned_abs() < (1 << 53));
        Room::meant(name, types.get(name).copied().filter(|_| is_exact).unwrap_or(TEXTS))
    };
    let rooms: Vec<Value> = names.iter().flat_map(meant).map(|room| room.to_json()).collect();
    rooms.iter().any(Value::is_number).then_some(Value::Array(rooms))
}

/// Whether a client in a room with one of these names is in one that the flags mean.
pub(super) fn is_meant(client: &Client, names: &RoomNames<'_, &str>, flags: u8) -> bool {
    let flag = flags & (NUMBERS | TEXTS);
    flag == 0 || names.is_empty() || is_in(client, names, flag)
}

fn is_in(client: &Client, names: &RoomNames<'_, &str>, flag: u8) -> bool {
    let has_type = |name: &str| client.sink.types.0.lock().get(name).is_none_or(|types| types & flag != 0);
    client.rooms.lock().as_ref().is_some_and(|rooms| names.any_of(rooms, |name, _| has_type(name)))
}

impl Clients {
    pub fn join(&self, number: u64, room: &Room) {
        if let Some(client) = self.client(number) {
            self.add_member(&client, room, None);
        }
    }

    pub fn leave(&self, number: u64, room: &Room) {
        if let Some(client) = self.client(number) {
            self.remove_member(&client, room);
        }
    }

    pub fn is_member(&self, number: u64, room: &Room) -> bool {
        self.client(number).is_some_and(|client| is_in(&client, &RoomNames::new(&[&*room.name]), room.flag))
    }

    pub(super) fn add_member(&self, client: &Client, room: &Room, since_us: Option<u64>) {
        let _changing = client.sink.changing.lock();
        let Some((session, name)) =
            client.sink.replay.get().and_then(|it| Some((it, [ticket_name(client, room)?])))
        else {
            return self.insert_member(client, room, since_us);
        };
        session.join(&name, since_us);
        self.insert_member(client, room, since_us);
        session.joined(&name);
    }

    /// The caller holds the client's lock `changing`, and updates its replay session.
    pub(super) fn insert_member(&self, client: &Client, room: &Room, since_us: Option<u64>) {
        if room.flag != 0 {
            *client.sink.types.0.lock().entry(room.name.clone()).or_default() |= room.flag;
        }
        self.table.join(client, &room.name, since_us);
    }

    pub(super) fn remove_member(&self, client: &Client, room: &Room) {
        let _changing = client.sink.changing.lock();
        if let Some(types) = client.sink.types.0.lock().get_mut(&room.name) {
            *types &= !room.flag;
            if *types != 0 {
                return;
            }
        }
        // First, because the client's cursor must not pass messages of a room that it still considers joined.
        if let Some(session) = client.sink.replay.get() {
            let is_disconnecting = client.sink.is_disconnecting.load(Ordering::SeqCst);
            session.leave(ticket_name(client, room).as_slice(), is_disconnecting);
        }
        self.table.leave(client, &room.name);
        client.sink.lists.lock().leave(&room.name);
        client.sink.types.0.lock().remove(&room.name);
    }
}
