//! The client protocol: the resume request that a client sends when it connects, and the control events that it receives (pure).
//! `docs/client-protocol.md` describes it.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use socketioxide_core::Value;

use crate::base::ids::InstanceId;
use crate::engine::replay::clock::Stamp;
use crate::engine::replay::offset::{Offset, RESERVED_EVENT, origin_name, parse_origin};
use crate::engine::replay::range::Cursor;
use crate::engine::replay::verdict::Incomplete;
use crate::quic::wire::PayloadKind;
use crate::quic::wire::events::{SocketIoParser, decode_value, encode_control};

/// The most origins in a cursor, groups, and earlier ids of a client. A field with more is malformed, except that the oldest ids are ignored.
const MAX_ORIGINS: usize = 4096;
const MAX_GROUPS: usize = 1024;
const MAX_IDS: usize = 64;

/// A room. `None` is the whole namespace.
pub(crate) type RoomName = Option<Arc<str>>;

/// The version of the client protocol.
const VERSION: u64 = 2;

/// The field `roomcast` in the `auth` of a client.
#[derive(Default)]
pub(crate) struct ResumeRequest {
    /// The client's earlier socket ids.
    pub(in crate::engine::replay) was: Vec<String>,
    /// The first one was live last.
    pub(in crate::engine::replay) groups: Vec<Group>,
    /// Whether the client may have been in rooms for which it has no ticket here.
    pub(in crate::engine::replay) is_partial: bool,
    pub(in crate::engine::replay) is_malformed: bool,
}

/// Rooms in which a client has the same cursor and position.
pub(crate) struct Group {
    pub(crate) position: Option<Offset>,
    pub(crate) cursor: Arc<Cursor>,
    pub(crate) tickets: Vec<(Option<String>, String)>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Field {
    was: Vec<String>,
    tickets: Vec<(Option<String>, Option<String>)>,
    groups: Vec<FieldGroup>,
    more: bool,
}

#[derive(Deserialize)]
struct FieldGroup {
    rooms: usize,
    position: Option<String>,
    #[serde(default)]
    seen: BTreeMap<String, u64>,
}

impl ResumeRequest {
    /// Stands for a field that is not valid as JSON, such as one with half a surrogate pair. Its client may have tickets.
    #[cfg(any(feature = "bridge", feature = "socketioxide", test))]
    pub(crate) fn unreadable_field() -> serde_json::Value {
        serde_json::json!({ "v": VERSION, "tickets": false })
    }

    /// Reads an object, or its JSON in a string: the `auth` of some clients holds only strings. A malformed field makes a request without
    /// tickets, whose replays are all [`Invalid`](Incomplete::Invalid). `None` if it does not announce [`VERSION`] or a later one.
    pub(crate) fn read(field: &serde_json::Value) -> Option<Self> {
        let decoded = field.as_str().and_then(|text| serde_json::from_str(text).ok());
        let field = decoded.as_ref().unwrap_or(field);
        field["v"].as_u64().filter(|version| *version >= VERSION)?;
        Some(Self::parse(field).unwrap_or(Self { is_partial: true, is_malformed: true, ..Self::default() }))
    }

    fn parse(field: &serde_json::Value) -> Option<Self> {
        let Field { mut was, tickets, groups, more } = Field::deserialize(field).ok()?;
        let rooms = groups.iter().try_fold(0_usize, |sum, group| sum.checked_add(group.rooms));
        if groups.len() > MAX_GROUPS || rooms != Some(tickets.len()) {
            return None;
        }
        let mut tickets = tickets.into_iter();
        let read = |FieldGroup { rooms, position, seen }| {
            let position = if let Some(text) = position { Some(Offset::parse(&text)?) } else { None };
            let cursor = seen.iter().map(|(origin, last)| Some((parse_origin(origin)?, *last)));
            let cursor = cursor.collect::<Option<Cursor>>().filter(|cursor| cursor.len() <= MAX_ORIGINS)?;
            let tickets =
                tickets.by_ref().take(rooms).filter_map(|(room, ticket)| Some((room, ticket?))).collect();
            Some(Group { position, cursor: Arc::new(cursor), tickets })
        };
        let groups = groups.into_iter().map(read).collect::<Option<_>>()?;
        was.drain(..was.len().saturating_sub(MAX_IDS));
        Some(Self { was, groups, is_partial: more, is_malformed: false })
    }
}

/// The pending control event for a client. A room's later updates replace earlier ones, so this stays small while a client does not read.
#[derive(Debug, Default)]
pub(crate) struct Control {
    /// The first control event announces that the server speaks version 2, even if it is empty.
    pub(crate) is_hello: bool,
    /// New memberships, and `None` for rooms that the client has left.
    pub(crate) tickets: BTreeMap<RoomName, Option<String>>,
    /// The rooms whose tickets the client has not redeemed in time.
    pub(crate) ended: Vec<RoomName>,
    pub(crate) renewed: BTreeMap<RoomName, String>,
    pub(crate) progress: BTreeMap<RoomName, Cursor>,
    pub(crate) live: Vec<RoomName>,
    pub(crate) position: Option<Offset>,
    /// Comes with a position: the stamp for [`ALL_EMITTERS`](crate::engine::replay::verdict::ALL_EMITTERS), and the emitters that stay in the cursor.
    pub(crate) emitters: Option<(Stamp, Vec<InstanceId>)>,
    pub(crate) rejoined: BTreeMap<RoomName, Option<Incomplete>>,
}

#[derive(Serialize)]
struct WireControl<'a> {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    ended: Vec<Option<&'a str>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tickets: Vec<(Option<&'a str>, Option<&'a str>)>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    renewed: Vec<(Option<&'a str>, &'a str)>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    progress: Vec<WireProgress<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    live: Vec<Option<&'a str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    position: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    emitters: Option<WireEmitters>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    rejoined: Vec<(Option<&'a str>, Option<&'static str>)>,
}

#[derive(Serialize)]
struct WireEmitters {
    until: Stamp,
    keep: Vec<String>,
}

#[derive(Serialize)]
struct WireProgress<'a> {
    rooms: Vec<Option<&'a str>>,
    seen: BTreeMap<String, u64>,
}

impl Control {
    pub(crate) fn is_empty(&self) -> bool {
        let Self { is_hello, tickets, ended, renewed, progress, live, position, rejoined, emitters: _ } =
            self;
        !is_hello
            && position.is_none()
            && tickets.len() + ended.len() + renewed.len() + progress.len() + live.len() + rejoined.len() == 0
    }

    /// Replaces all pending updates for a room with the start or the end of a membership.
    pub(super) fn set_ticket(&mut self, room: &RoomName, ticket: Option<String>) {
        self.renewed.remove(room);
        self.progress.remove(room);
        self.rejoined.remove(room);
        self.live.retain(|live| live != room);
        self.tickets.insert(room.clone(), ticket);
    }

    /// Sends the pending updates with `send`, which returns false if the client's buffer is full. Returns whether all were sent.
    pub(crate) fn flush(&mut self, kind: PayloadKind, send: impl Fn(Value) -> bool) -> bool {
        if self.is_empty() {
            return true;
        }
        let is_sent = self.event(kind).is_none_or(send);
        if is_sent {
            *self = Self::default();
        }
        is_sent
    }

    fn event(&self, kind: PayloadKind) -> Option<Value> {
        let parser =
            if kind == PayloadKind::SocketIoBytes { SocketIoParser::MsgPack } else { SocketIoParser::Common };
        let (kind, (payload, attachments)) =
            encode_control(parser, RESERVED_EVENT, &(self.take_update(),)).ok()?;
        decode_value(kind, &attachments, &payload).ok()
    }

    fn take_update(&self) -> WireControl<'_> {
        let mut progress = BTreeMap::<BTreeMap<String, u64>, Vec<Option<&str>>>::new();
        for (room, cursor) in &self.progress {
            let seen = cursor.iter().map(|(origin, last)| (origin_name(*origin), *last)).collect();
            progress.entry(seen).or_default().push(room.as_deref());
        }
        WireControl {
            ended: self.ended.iter().map(Option::as_deref).collect(),
            tickets: self.tickets.iter().map(|(room, ticket)| (room.as_deref(), ticket.as_deref())).collect(),
            renewed: self.renewed.iter().map(|(room, ticket)| (room.as_deref(), &**ticket)).collect(),
            progress: progress.into_iter().map(|(seen, rooms)| WireProgress { rooms, seen }).collect(),
            live: self.live.iter().map(Option::as_deref).collect(),
            position: self.position.map(|position| position.to_string()),
            emitters: self.emitters.as_ref().map(|(until, keep)| WireEmitters {
                until: *until,
                keep: keep.iter().copied().map(origin_name).collect(),
            }),
            rejoined: self
                .rejoined
                .iter()
                .map(|(room, why)| (room.as_deref(), why.map(Incomplete::name)))
                .collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn an_unreadable_field_is_malformed_and_not_that_of_an_older_page() {
        assert!(ResumeRequest::read(&ResumeRequest::unreadable_field()).unwrap().is_malformed);
    }

    use super::*;

    #[test]
    fn groups_divide_the_tickets() {
        let groups =
            json!([{ "rooms": 1, "position": "AAAAAAAA.7", "seen": { "AAAAAAAB": 3 } }, { "rooms": 2 }]);
        let request = ResumeRequest::read(
            &json!({ "v": 2, "tickets": [[null, "x"], ["a", "y"], ["b", null]], "groups": groups }),
        )
        .unwrap();
        let [first, second] = &request.groups[..] else { panic!("two groups") };
        assert_eq!((first.position.unwrap().number, first.cursor.len(), first.tickets.len()), (7, 1, 1));
        assert_eq!(second.tickets, [(Some("a".into()), "y".into())]);
    }

    #[test]
    fn the_field_may_be_json_in_a_string() {
        let field = json!({ "v": 2, "was": ["id"], "tickets": [["a", "x"]], "groups": [{ "rooms": 1 }] });
        let request = ResumeRequest::read(&field.to_string().into()).unwrap();
        assert!(!request.is_malformed);
        assert_eq!(request.was, ["id"]);
        assert_eq!(request.groups[0].tickets, [(Some("a".into()), "x".into())]);
    }

    #[test]
    fn a_field_without_the_version_is_no_request() {
        for field in
            [json!("text"), json!([]), json!(false), json!({ "seen": {}, "away": 5 }), json!({ "v": 1 })]
        {
            assert!(ResumeRequest::read(&field).is_none(), "{field}");
        }
    }

    #[test]
    fn a_malformed_field_is_a_request_without_tickets() {
        let seen: BTreeMap<_, _> = (0..=MAX_ORIGINS).map(|number| (format!("AAAA{number:04}"), 1)).collect();
        for field in [
            json!(r#"{ "v": 2, "was": 1 }"#),
            json!({ "v": 2, "groups": [{ "rooms": 0, "seen": { "AAAAAAAA": 1e20 } }] }),
            json!({ "v": 2, "groups": [{ "rooms": 0, "seen": seen }] }),
            json!({ "v": 2, "tickets": [[null, "x"]] }),
            json!({ "v": 3, "groups": [{ "rooms": 0, "position": "7" }] }),
            json!({ "v": 2, "groups": vec![json!({ "rooms": 0 }); MAX_GROUPS + 1] }),
        ] {
            let request = ResumeRequest::read(&field).unwrap();
            assert!(request.is_malformed && request.is_partial, "{field}");
        }
    }
}
