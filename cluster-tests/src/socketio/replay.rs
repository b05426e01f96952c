//! A client's replay state, as `docs/client-protocol.md` describes it (pure). It passes the same vectors as `keepUp`.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

/// Lower numbers come from emitters.
const FIRST_STAMP: u64 = 1 << 48;
const VALID: &str = "the server follows the client protocol";

/// `None` is the whole namespace.
pub type Room = Option<String>;

#[derive(Debug, Clone, Default, PartialEq)]
struct Point {
    position: Option<String>,
    seen: BTreeMap<String, u64>,
}

impl Point {
    fn raise(&mut self, origin: &str, number: u64) {
        let last = self.seen.entry(origin.to_owned()).or_default();
        *last = number.max(*last);
    }
}

#[derive(Default)]
pub struct Page {
    live: Point,
    /// The ticket of each room, and its state unless it is live.
    rooms: BTreeMap<Room, (String, Option<Point>)>,
    /// The rooms whose tickets a server has ended, until their next verdict.
    expired: BTreeSet<Room>,
    was: Vec<String>,
    offsets: BTreeSet<String>,
    /// How many messages it has dropped as duplicates.
    pub duplicates: usize,
}

impl Page {
    /// The field `roomcast` of the next CONNECT packet. Each room is a group of its own.
    pub fn handshake(&mut self) -> Value {
        let live = std::mem::take(&mut self.live);
        let (mut tickets, mut groups) = (Vec::new(), Vec::new());
        for (room, (ticket, frozen)) in &mut self.rooms {
            let Point { position, seen } = frozen.get_or_insert_with(|| live.clone());
            tickets.push(json!([room, ticket]));
            groups.push(json!({ "rooms": 1, "position": position, "seen": seen }));
        }
        json!({ "v": 2, "was": self.was, "tickets": tickets, "groups": groups })
    }

    pub fn connected(&mut self, id: &str) {
        if !self.was.iter().any(|known| known == id) {
            self.was.push(id.to_owned());
        }
        self.was.drain(..self.was.len().saturating_sub(16));
    }

    /// The number of emitters in the live cursor.
    pub fn emitter_origins(&self) -> usize {
        self.live.seen.values().filter(|number| **number < FIRST_STAMP).count()
    }

    pub(super) fn rooms(&self) -> impl Iterator<Item = &Room> {
        self.rooms.keys()
    }

    pub fn has_ticket(&self, room: &Room) -> bool {
        self.rooms.contains_key(room)
    }

    pub fn is_live(&self, room: &Room) -> bool {
        self.rooms.get(room).is_some_and(|(_, frozen)| frozen.is_none())
    }

    /// Returns the events that the application sees.
    pub fn receive(&mut self, event: &[Value]) -> Vec<Value> {
        match event {
            [name, Value::String(offset), event @ ..] if name == "~rc" => {
                if !self.offsets.insert(offset.clone()) {
                    self.duplicates += 1;
                    return Vec::new();
                }
                let (origin, number) = offset.split_once('.').expect(VALID);
                self.live.raise(origin, number.parse().expect(VALID));
                vec![json!(event)]
            }
            [name, control, ..] if name == "~rc" => self.apply(control),
            event => vec![json!(event)],
        }
    }

    fn apply(&mut self, control: &Value) -> Vec<Value> {
        let list = |field: &str| control[field].as_array().into_iter().flatten();
        let room = |name: &Value| name.as_str().map(str::to_owned);
        let mut events = Vec::new();
        for name in list("ended") {
            self.expired.extend(self.rooms.remove_entry(&room(name)).map(|(room, _)| room));
        }
        for pair in list("tickets") {
            if let Some(ticket) = pair[1].as_str() {
                self.rooms.insert(room(&pair[0]), (ticket.to_owned(), Some(Point::default())));
            } else {
                self.rooms.remove(&room(&pair[0]));
                self.expired.remove(&room(&pair[0]));
                events.push(json!(["rejoined", pair[0], null, true]));
            }
        }
        for pair in list("renewed") {
            if let Some((ticket, _)) = self.rooms.get_mut(&room(&pair[0])) {
                *ticket = pair[1].as_str().expect(VALID).to_owned();
            }
        }
        for progress in list("progress") {
            for name in progress["rooms"].as_array().expect(VALID) {
                let Some((_, frozen)) = self.rooms.get_mut(&room(name)) else { continue };
                let point = frozen.get_or_insert_with(|| self.live.clone());
                for (origin, number) in progress["seen"].as_object().expect(VALID) {
                    point.raise(origin, number.as_u64().expect(VALID));
                }
            }
        }
        for name in list("live") {
            let frozen = self.rooms.get_mut(&room(name)).and_then(|(_, frozen)| frozen.take());
            for (origin, number) in frozen.into_iter().flat_map(|point| point.seen) {
                self.live.raise(&origin, number);
            }
        }
        if let Some(position) = control["position"].as_str() {
            self.live.position = Some(position.to_owned());
        }
        if let Some(until) = control["emitters"]["until"].as_u64() {
            let keep = control["emitters"]["keep"].as_array().expect(VALID);
            self.live
                .seen
                .retain(|origin, number| *number >= FIRST_STAMP || keep.iter().any(|it| it == origin));
            self.live.raise("________", until);
        }
        for pair in list("rejoined") {
            let ticket = self.rooms.get(&room(&pair[0])).map(|(ticket, _)| ticket);
            let is_expired = self.expired.remove(&room(&pair[0]));
            events.push(match &pair[1] {
                Value::Null if is_expired => json!(["rejoined", pair[0], ticket, false, "expired"]),
                Value::Null => json!(["rejoined", pair[0], ticket, true]),
                reason => json!(["rejoined", pair[0], ticket, false, reason]),
            });
        }
        events
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The ticket, position and cursor of each room in a handshake. Their order and grouping are free.
    fn by_room(field: &Value) -> BTreeMap<String, Value> {
        let mut tickets = field["tickets"].as_array().unwrap().iter();
        let mut rooms = BTreeMap::new();
        for group in field["groups"].as_array().unwrap() {
            for pair in tickets.by_ref().take(group["rooms"].as_u64().unwrap() as usize) {
                rooms.insert(pair[0].to_string(), json!([pair[1], group["position"], group["seen"]]));
            }
        }
        rooms
    }

    #[test]
    fn the_replay_state_passes_the_test_vectors() {
        let cases: Vec<Value> = serde_json::from_str(include_str!("../../vectors/replay.json")).unwrap();
        assert!(cases.len() > 20);
        for case in cases {
            // This client has no decoder that could refuse a packet.
            if case.get("refusals").is_some() {
                continue;
            }
            let (mut page, name) = (Page::default(), &case["name"]);
            for step in case["steps"].as_array().unwrap() {
                if let Some(expected) = step.get("connect") {
                    let field = page.handshake();
                    assert_eq!((&field["v"], &field["was"]), (&expected["v"], &expected["was"]), "{name}");
                    assert_eq!(by_room(&field), by_room(expected), "{name}");
                } else if let Some(id) = step["id"].as_str() {
                    page.connected(id);
                } else {
                    assert_eq!(
                        json!(page.receive(step["receive"].as_array().unwrap())),
                        step["raise"],
                        "{name}"
                    );
                }
            }
        }
    }
}
