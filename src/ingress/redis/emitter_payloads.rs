//! Decodes the payloads that Socket.IO emitters send to Redis into commands (pure).
//!
//! Each emitter publishes in the format of its language's adapter:
//!
//! | channel or stream | message |
//! |---|---|
//! | `socket.io#/chat#`, `socket.io#/chat#room#` | MessagePack: `[uid, packet, {rooms, except, flags}]` |
//! | `socket.io-request#/chat#` | JSON or MessagePack: `{type, opts, ..}`, for joins, leaves, disconnections and server events |
//! | `socketio` | JSON of python-socketio: `{method, ..}` |
//! | a stream | the fields `nsp`, `type` and `data`, which is JSON, or MessagePack in Base64 |
//!
//! The `socket.io` prefix is configurable, so any other text may appear in its place.

use std::borrow::Cow;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use rmpv::ValueRef;
use serde_json::Value as Json;

use crate::ingress::command::from_json::from_json;
use crate::ingress::command::msgpack::{Token, View};
use crate::ingress::command::{Action, Command, Event};
use crate::quic::wire::MAX_ROOMS;
use crate::quic::wire::events::SocketIoParser;

const MAIN: &str = "/";
/// A packet type of the Socket.IO protocol.
const BINARY_EVENT: u64 = 5;
/// Pickles are rejected, because unpickling would execute the sender's code.
const PICKLE: &str = "the message is a pickle of python-socketio 5.13 or older, which is not supported: update the emitter to 5.15.1 or newer";

type Result<T> = std::result::Result<T, String>;

/// Why the arguments of an emitter's events may be misinterpreted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::ingress) enum Ambiguity {
    /// The emitter sends the `binary` field, but its `data` is the argument itself.
    SpreadList,
    /// `data` is a list, and no `binary` field shows that it is the argument list.
    WrappedList,
}

impl Ambiguity {
    pub(in crate::ingress) const COUNT: usize = 2;

    pub(in crate::ingress) fn warning(self) -> &'static str {
        match self {
            Self::SpreadList => {
                "an emitter uses python-socketio 5.14.2 to 5.15.0, whose lists arrive as several arguments: update it to 5.15.1 or newer"
            }
            Self::WrappedList => {
                r#"a message at the Redis port has a list as its "data" and no field "binary", so clients get that list as one argument: if it is the list of arguments, add "binary": false, or update the emitter to python-socketio 5.15.1 or newer"#
            }
        }
    }
}

/// Decodes a `PUBLISH` message. `warn` is called if this or other messages from the same emitter may be misinterpreted.
pub(in crate::ingress) fn decode_publish(
    channel: &str,
    message: &[u8],
    warn: impl FnOnce(Ambiguity),
) -> Result<Command> {
    let Some((key, target)) = channel.split_once('#') else {
        return match message {
            [0x80, 2..=5, .., b'.'] => Err(PICKLE.into()),
            _ => decode_python(View::of_checked(&json(message)?), warn),
        };
    };
    // A namespace contains no `#`, but a room may. One Python emitter omits the trailing `#`.
    let (namespace, room) = target.split_once('#').unwrap_or((target, ""));
    let message = if message.starts_with(b"{") { Cow::Owned(json(message)?) } else { Cow::Borrowed(message) };
    let message = View::new(&message)?;
    if key.ends_with("-request") {
        return decode_request(namespace, message);
    }
    let mut parts = message.children().skip(1);
    let (Token::List(3), Some(packet), Some(options)) = (message.head(), parts.next(), parts.next()) else {
        return Err("expected a list of an id, a packet and options".into());
    };
    let mut command = decode_broadcast(namespace, packet, options)?;
    // Emitters in PHP, Python, Ruby and Go publish once for each room, each time with all rooms in the options.
    let room = room.strip_suffix('#').unwrap_or(room);
    if !room.is_empty() {
        command.rooms = Some(vec![room.to_owned()]);
    }
    Ok(command)
}

/// Decodes a stream entry (`XADD`). `fields` holds alternating names and values.
pub(in crate::ingress) fn decode_stream_entry(fields: &[Bytes]) -> Result<Command> {
    let field = |name: &str| {
        let found = fields.as_chunks().0.iter().find(|[key, _]| key == name);
        found.map(|[_, value]| &value[..]).ok_or_else(|| format!("the field {name:?} is missing"))
    };
    let namespace = String::from_utf8_lossy(field("nsp")?).into_owned();
    let data = field("data")?;
    let data = if data.starts_with(b"{") {
        json(data)?
    } else {
        BASE64_STANDARD.decode(data).map_err(|error| format!("the field \"data\": {error}"))?
    };
    let data = View::new(&data)?;
    let of = |action| command(&namespace, data.get("opts"), action);
    match field("type")? {
        b"3" => decode_broadcast(&namespace, data.get("packet"), data.get("opts")),
        b"4" => of(join(data.get("rooms"))?),
        b"5" => of(Action::Leave(names(data.get("rooms"))?)),
        b"6" => of(Action::Disconnect { close: data.get("close").is_true() }),
        b"9" => of(Action::ServerEvent(Event::of_list(data.get("packet"))?)),
        other => Err(format!("unsupported message type {}", excerpt(other))),
    }
}

fn decode_broadcast(namespace: &str, packet: View<'_>, options: View<'_>) -> Result<Command> {
    let (mut data, flags, mut with_binary) = (packet.get("data"), options.get("flags"), Vec::new());
    // Old encoders have no type for binary data, so their emitters mark the packet.
    if packet.get("type").as_u64() == Some(BINARY_EVENT) || flags.get("binary").is_true() {
        for token in data.tokens() {
            if let Token::Raw(bytes) = token { Token::Binary(bytes) } else { token }.write(&mut with_binary);
        }
        data = View::of_checked(&with_binary);
    }
    let (event, volatile) = (Event::of_list(data)?, flags.get("volatile").is_true());
    command(namespace, options, Action::Emit { event, volatile, parser: SocketIoParser::default() })
}

/// Decodes a request of the Redis adapter. Older emitters name a single socket instead of passing options.
fn decode_request(namespace: &str, request: View<'_>) -> Result<Command> {
    let options = request.get("opts");
    let is_old = options.is_nil() && !request.get("sid").is_nil();
    let rooms = request.get(if is_old { "room" } else { "rooms" });
    let action = match request.get("type").as_u64().ok_or("the request has no type")? {
        2 => join(rooms)?,
        3 => Action::Leave(names(rooms)?),
        4 => Action::Disconnect { close: request.get("close").is_true() },
        6 => Action::ServerEvent(Event::of_list(request.get("data"))?),
        other => return Err(format!("unsupported request type {other}")),
    };
    let mut command = command(namespace, options, action)?;
    if is_old {
        command.rooms = Some(names(request.get("sid"))?);
    }
    Ok(command)
}

/// Decodes a message from python-socketio's Redis manager.
fn decode_python(message: View<'_>, warn: impl FnOnce(Ambiguity)) -> Result<Command> {
    let namespace = message.get("namespace").as_str().unwrap_or(MAIN);
    let one = |key| names(message.get(key)).map(Some);
    let command =
        |rooms, action| Command { namespace: namespace.to_owned(), rooms, except: Vec::new(), action };
    Ok(match message.get("method").as_str().unwrap_or_default() {
        "emit" if !message.get("callback").is_nil() => {
            return Err("callbacks require a python-socketio server".into());
        }
        "emit" => {
            let rooms = if message.get("room").is_nil() { None } else { one("room")? };
            let action = Action::Emit {
                event: python_event(message, warn)?,
                volatile: false,
                parser: SocketIoParser::default(),
            };
            Command { except: names(message.get("skip_sid"))?, ..command(rooms, action) }
        }
        "enter_room" => command(one("sid")?, join(message.get("room"))?),
        "leave_room" => command(one("sid")?, Action::Leave(names(message.get("room"))?)),
        "close_room" => command(one("room")?, Action::Leave(names(message.get("room"))?)),
        "disconnect" => command(one("sid")?, Action::Disconnect { close: false }),
        "" => {
            return Err(
                "the message has no python-socketio method: use RedisManager instead of KombuManager".into(),
            );
        }
        method => return Err(format!("unsupported python-socketio method {:?}", excerpt(method.as_bytes()))),
    })
}

/// Since 5.15.1, `data` is the argument list. In earlier versions it is the argument itself, but only those without the `binary` field
/// can be recognized. In all versions, a single `None` means no argument.
fn python_event(message: View<'_>, warn: impl FnOnce(Ambiguity)) -> Result<Event> {
    let (name, binary, mut data) = (message.get("event"), message.find("binary"), message.get("data"));
    let filled = binary.is_some_and(View::is_true).then(|| with_attachments(data)).transpose()?;
    if let Some(filled) = &filled {
        data = View::of_checked(filled);
    }
    match (binary.is_some(), data.is_list()) {
        (true, false) => warn(Ambiguity::SpreadList),
        (false, true) => warn(Ambiguity::WrappedList),
        _ => {}
    }
    match data.head() {
        Token::List(1) if binary.is_some() => Event::new(name, data.children().filter(|arg| !arg.is_nil())),
        Token::List(_) if binary.is_some() => Event::new(name, data.children()),
        _ => Event::new(name, [data].into_iter().filter(|arg| !arg.is_nil())),
    }
}

/// Replaces the placeholders in a list's first item with the attachments, which the other items hold as Base64. Each attachment may be
/// used once, so the result is smaller than the list.
fn with_attachments(list: View<'_>) -> Result<Vec<u8>> {
    let mut items = list.children();
    let data = items
        .next()
        .filter(|_| list.is_list())
        .ok_or("expected a list of the data and its binary attachments")?;
    let mut parts: Vec<Option<&str>> = items.take(MAX_ROOMS).map(View::as_str).collect();
    let (mut tokens, mut filled) = (data.tokens(), Vec::new());
    while let Some(token) = tokens.next() {
        let mut after = tokens.clone();
        let entries =
            (token == Token::Map(2)).then(|| [after.next(), after.next(), after.next(), after.next()]);
        let Some(
            [
                Some(Token::Text("_placeholder")),
                Some(Token::Other(ValueRef::Boolean(true))),
                Some(Token::Text("num")),
                Some(Token::Other(number)),
            ],
        ) = entries
        else {
            token.write(&mut filled);
            continue;
        };
        let part = number.as_u64().and_then(|number| parts.get_mut(usize::try_from(number).ok()?)?.take());
        let part = part.ok_or("a binary attachment is missing or used twice")?;
        Token::Binary(&BASE64_STANDARD.decode(part).map_err(|error| error.to_string())?).write(&mut filled);
        tokens = after;
    }
    Ok(filled)
}

fn command(namespace: &str, options: View<'_>, action: Action) -> Result<Command> {
    let rooms = options.get("rooms");
    let is_for_all =
        rooms.is_nil() || matches!(rooms.head(), Token::Text("") | Token::List(0) | Token::Map(0));
    // A list that contains only `undefined` selects no client. Otherwise `emitter.to(user.room)` would reach every client if the field is
    // missing.
    let rooms = (!is_for_all).then(|| names(rooms)).transpose()?;
    Ok(Command { namespace: namespace.to_owned(), rooms, except: names(options.get("except"))?, action })
}

/// The rooms in a list, or a single room. Values other than strings and numbers are skipped.
fn rooms(value: View<'_>) -> Result<Vec<Json>> {
    let room = |value: View<'_>| match value.head() {
        Token::Text(text) => Some(text.into()),
        Token::Other(ValueRef::Integer(number)) => {
            number.as_i64().map(Json::from).or(number.as_u64().map(Json::from))
        }
        Token::Other(ValueRef::F64(number)) if number.is_finite() => Some(number.into()),
        _ => None,
    };
    match value.head() {
        Token::List(len) if len as usize > MAX_ROOMS => {
            Err(format!("a list has {len} rooms, and the limit is {MAX_ROOMS}"))
        }
        Token::List(_) => Ok(value.children().filter_map(room).collect()),
        // Some emitters send an empty string for an empty list.
        Token::Text("") => Ok(Vec::new()),
        _ => Ok(Vec::from_iter(room(value))),
    }
}

fn name(room: Json) -> String {
    match room {
        Json::String(name) => name,
        // As in JavaScript, a whole number is formatted without a fraction.
        number => number
            .as_f64()
            .filter(|_| number.is_f64())
            .map_or_else(|| number.to_string(), |it| it.to_string()),
    }
}

fn names(value: View<'_>) -> Result<Vec<String>> {
    Ok(rooms(value)?.into_iter().map(name).collect())
}

fn join(value: View<'_>) -> Result<Action> {
    let rooms = rooms(value)?;
    let values = rooms.iter().any(Json::is_number).then(|| Json::from(&rooms[..]).to_string().into());
    Ok(Action::Join { rooms: rooms.into_iter().map(name).collect(), values })
}

fn json(text: &[u8]) -> Result<Vec<u8>> {
    from_json(text).map_err(|error| format!("invalid JSON: {error}"))
}

/// A short prefix of an emitter's input, for error messages.
pub(in crate::ingress) fn excerpt(bytes: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&bytes[..bytes.len().min(64)])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode_publish(channel: &str, message: &[u8]) -> Result<Command> {
        super::decode_publish(channel, message, |_| ())
    }

    /// Formats a command as one line: namespace, rooms, excepted rooms and action.
    fn describe(command: Result<Command>) -> String {
        let command = match command {
            Ok(command) => command,
            Err(error) => return error,
        };
        let text = |event: &Event| {
            let (_, (json, attachments)) = event.for_clients(SocketIoParser::Common, 1000).unwrap();
            let (json, bytes) = json.split_at(json.len() - attachments.iter().sum::<u32>() as usize);
            let json = str::from_utf8(json)
                .unwrap()
                .replace(r#"{"_placeholder":true,"num":0}"#, &format!("{bytes:?}"));
            json[1..json.len() - 1].to_owned()
        };
        let action = match command.action {
            Action::Emit { event, volatile, .. } => {
                format!("{}{}", text(&event), if volatile { " volatile" } else { "" })
            }
            Action::ServerEvent(event) => format!("servers: {}", text(&event)),
            Action::Join { rooms, .. } => format!("join {rooms:?}"),
            Action::Leave(rooms) => format!("leave {rooms:?}"),
            Action::Disconnect { close } => format!("disconnect {close}"),
        };
        let rooms = match command.rooms {
            Some(rooms) if rooms.is_empty() => "nobody".to_owned(),
            rooms => format!("{:?}", rooms.unwrap_or_default()),
        };
        format!("{} {rooms} -{:?} {action}", command.namespace, command.except)
    }

    /// These payloads were recorded from emitters that published to a real Redis.
    #[test]
    fn payloads_of_emitters_in_all_languages_are_decoded() {
        for (channel, message, expected) in [
            // @socket.io/redis-emitter
            (
                "socket.io#/#lobby#",
                &b"\x93\xa7emitter\x83\xa4type\x02\xa4data\x94\xa3one\xa4text\x02\xc0\xa3nsp\xa1/\x83\xa5rooms\x91\xa5lobby\xa5flags\x80\xa6except\x90"[..],
                r#"/ ["lobby"] -[] "one","text",2,null"#,
            ),
            (
                "socket.io#/#",
                b"\x93\xa7emitter\x83\xa4type\x02\xa4data\x92\xa3two\x92\x01\x02\xa3nsp\xa1/\x83\xa5rooms\x92\xa5lobby\xa3vip\xa5flags\x80\xa6except\x91\xa1x",
                r#"/ ["lobby", "vip"] -["x"] "two",[1,2]"#,
            ),
            (
                "socket.io#/#",
                b"\x93\xa7emitter\x83\xa4type\x02\xa4data\x92\xa5flags\xd6\xff\x00\x00\x00\x00\xa3nsp\xa1/\x83\xa5rooms\x90\xa5flags\x82\xa8volatile\xc3\xa8compress\xc2\xa6except\x90",
                r#"/ [] -[] "flags","1970-01-01T00:00:00.000Z" volatile"#,
            ),
            (
                "my-key-request#/admin#",
                br#"{"type":2,"opts":{"rooms":["lobby"],"except":[]},"rooms":["vip","x"]}"#,
                r#"/admin ["lobby"] -[] join ["vip", "x"]"#,
            ),
            ("socket.io-request#/#", br#"{"uid":"emitter","type":6,"data":["hello",1,"two"]}"#, r#"/ [] -[] servers: "hello",1,"two""#),
            (
                "socket.io-request#/#",
                br#"{"type":4,"opts":{"rooms":["gone"],"except":[]},"close":true}"#,
                r#"/ ["gone"] -[] disconnect true"#,
            ),
            ("socket.io-request#/#", br#"{"type":3,"sid":"abc","room":"vip"}"#, r#"/ ["abc"] -[] leave ["vip"]"#),
            // `emitter.in(undefined)`, and `emitter` alone
            ("socket.io-request#/#", br#"{"type":4,"opts":{"rooms":[null],"except":[]}}"#, "/ nobody -[] disconnect false"),
            ("socket.io-request#/#", br#"{"type":4,"opts":{"rooms":[],"except":[]}}"#, "/ [] -[] disconnect false"),
            // PHP publishes once for each room, and encodes binary data as a string.
            (
                "socket.io#/#vip#",
                b"\x93\xa7emitter\x83\xa4type\x05\xa4data\x92\xa3bin\xa2\x01\xff\xa3nsp\xa1/\x82\xa5rooms\x92\xa5lobby\xa3vip\xa5flags\x81\xa6binary\xc3",
                r#"/ ["vip"] -[] "bin",[1, 255]"#,
            ),
            // A string that PHP has truncated inside a character, to the room with the empty name.
            (
                "socket.io#/##",
                b"\x93\xa7emitter\x82\xa4type\x02\xa4data\x92\xa1e\xa3gr\xc3\x81\xa5rooms\x91\xa0",
                "/ [\"\"] -[] \"e\",\"gr\u{fffd}\"",
            ),
            // Two Python emitters
            (
                "socket.io#/#",
                b"\x93\xa7emitter\x83\xa4data\x92\xa3all\x81\xa4from\xa6python\xa4type\x02\xa3nsp\xa1/\x82\xa5flags\xa0\xa5rooms\xa0",
                r#"/ [] -[] "all",{"from":"python"}"#,
            ),
            (
                "socket.io#/admin",
                b"\x93\xa7emitter\x83\xa4data\x92\xa3nsp\x81\xa1a\x01\xa4type\x02\xa3nsp\xa6/admin\x83\xa5rooms\xc0\xa5flags\x82\xa8volatile\xc2\xa8compress\xc2\xa6except\x91\xa1x",
                r#"/admin [] -["x"] "nsp",{"a":1}"#,
            ),
            // python-socketio
            (
                "socketio",
                br#"{"method": "emit", "event": "two", "data": [[1, 2]], "binary": false, "namespace": "/", "room": ["lobby", "vip"], "skip_sid": "abc", "callback": null}"#,
                r#"/ ["lobby", "vip"] -["abc"] "two",[1,2]"#,
            ),
            (
                "socketio",
                br#"{"method": "emit", "event": "bin", "data": [[{"_placeholder": true, "num": 0}], "Af8="], "binary": true, "namespace": "/admin", "room": null, "skip_sid": null, "callback": null}"#,
                r#"/admin [] -[] "bin",[1, 255]"#,
            ),
            ("socketio", br#"{"method": "enter_room", "sid": "SID", "room": "vip", "namespace": "/"}"#, r#"/ ["SID"] -[] join ["vip"]"#),
            ("socketio", br#"{"method": "close_room", "room": "vip", "namespace": "/"}"#, r#"/ ["vip"] -[] leave ["vip"]"#),
            ("socketio", br#"{"method": "emit", "event": "x", "callback": ["sid"]}"#, "callbacks require a python-socketio server"),
            ("socketio", br#"{"method": "emit", "event": 7, "data": [null], "binary": false}"#, "/ [] -[] 7"),
            ("socketio", br#"{"method": "emit", "event": 7, "data": [null, null], "binary": false}"#, "/ [] -[] 7,null,null"),
            (
                "socketio",
                br#"{"method": "emit", "event": "e", "data": [[{"_placeholder": true, "num": 0}, {"_placeholder": true, "num": 0}], "Af8="], "binary": true}"#,
                "a binary attachment is missing or used twice",
            ),
            // python-socketio 5.15.0, 5.14.0 and 5.13.0
            ("socketio", br#"{"method": "emit", "event": 7, "data": {"a": 1}, "binary": false}"#, r#"/ [] -[] 7,{"a":1}"#),
            ("socketio", br#"{"method": "emit", "event": 7, "data": [1, 2]}"#, "/ [] -[] 7,[1,2]"),
            ("socketio", br#"{"method": "emit", "event": 7, "data": null}"#, "/ [] -[] 7"),
            ("socketio", b"\x80\x04\x95\x14\0\0\0\0\0\0\0}\x94\x8c\x06method\x94\x8c\x04emit\x94s.", PICKLE),
            // Invalid messages
            ("news", b"hello", "invalid JSON: expected value at line 1 column 1"),
            ("socket.io#/#", b"\x93\x01\x02", "invalid MessagePack: "),
            ("socket.io#/#", b"\x01\x02", "trailing bytes after the message"),
            ("socket.io-request#/#", br#"{"type":0}"#, "unsupported request type 0"),
        ] {
            let line = describe(decode_publish(channel, message));
            assert!(line.starts_with(expected) && (expected.ends_with(' ') || line == expected), "{line}\n{expected}");
        }
    }

    #[test]
    fn stream_entries_are_decoded() {
        for (kind, data, expected) in [
            (
                "3",
                r#"{"packet":{"type":2,"data":["one",1,"two"],"nsp":"/"},"opts":{"rooms":["lobby"],"flags":{"volatile":true},"except":["x"]}}"#,
                r#"/ ["lobby"] -["x"] "one",1,"two" volatile"#,
            ),
            ("3", "gqZwYWNrZXSBpGRhdGGSo2JpbsQCAf+kb3B0c4Glcm9vbXOQ", r#"/ [] -[] "bin",[1, 255]"#),
            (
                "4",
                r#"{"opts":{"rooms":["lobby"],"except":[],"flags":{}},"rooms":["vip"]}"#,
                r#"/ ["lobby"] -[] join ["vip"]"#,
            ),
            (
                "6",
                r#"{"opts":{"rooms":[],"except":["x"],"flags":{}},"close":false}"#,
                r#"/ [] -["x"] disconnect false"#,
            ),
            ("9", r#"{"packet":["hello",1]}"#, r#"/ [] -[] servers: "hello",1"#),
            ("2", "{}", "unsupported message type 2"),
        ] {
            let fields = ["uid", "emitter", "nsp", "/", "type", kind, "data", data];
            assert_eq!(describe(decode_stream_entry(&fields.map(Bytes::from))), expected);
        }
        assert_eq!(describe(decode_stream_entry(&[])), "the field \"nsp\" is missing");
    }

    #[test]
    fn ambiguous_python_socketio_versions_cause_a_warning() {
        for (rest, expected) in [
            (r#"1, "binary": false"#, Some(Ambiguity::SpreadList)),
            (r#"[1], "binary": false"#, None),
            ("1", None),
            ("[1]", Some(Ambiguity::WrappedList)),
            ("[]", Some(Ambiguity::WrappedList)),
        ] {
            let (message, mut warning) =
                (format!(r#"{{"method": "emit", "event": "e", "data": {rest}}}"#), None);
            super::decode_publish("socketio", message.as_bytes(), |it| warning = Some(it)).unwrap();
            assert_eq!(warning, expected);
        }
    }

    #[test]
    fn a_list_of_rooms_is_limited_before_it_is_copied() {
        let request = |count| format!(r#"{{"type":4,"opts":{{"rooms":[{}1]}}}}"#, "1,".repeat(count - 1));
        let rooms = |count| {
            decode_publish("a-request#/#", request(count).as_bytes())
                .map(|command| command.rooms.unwrap().len())
        };
        assert_eq!(rooms(MAX_ROOMS), Ok(MAX_ROOMS));
        assert_eq!(rooms(MAX_ROOMS + 1), Err("a list has 65537 rooms, and the limit is 65536".into()));
    }

    #[test]
    fn arbitrary_bytes_decode_to_a_command_or_an_error() {
        crate::tests::cases(1_000, |random| {
            let (channel, message) = (random.arbitrary::<&str>()?, random.arbitrary::<&[u8]>()?);
            let _ = (
                decode_publish(channel, message),
                decode_publish("a#/#", message),
                decode_publish("a-request#/#", message),
            );
            Ok(())
        });
    }
}
