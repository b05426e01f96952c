//! A command's event, and its encodings for clients and for servers (pure).

use std::io::Write;

use bytes::Bytes;
use rmpv::ValueRef;
use smallvec::SmallVec;

use super::from_json::from_json;
use super::msgpack::{Token, View};
use super::to_json::JsonWriter;
use crate::quic::wire::PayloadKind;
use crate::quic::wire::events::{Payload, SocketIoParser, check_name};

/// The name of an event and its arguments.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Event {
    /// A numeric name is stored as its text.
    name: String,
    /// A MessagePack list of the name and the arguments.
    list: Bytes,
}

impl Event {
    /// An event whose arguments are JSON texts.
    pub(crate) fn from_json<'a>(name: &str, args: impl IntoIterator<Item = &'a str>) -> Result<Self, String> {
        let mut list = serde_json::to_string(&[name]).map_err(|error| error.to_string())?;
        list.pop();
        list.extend(args.into_iter().flat_map(|arg| [",", arg]).chain(["]"]));
        Self::of_list(View::of_checked(&from_json(list.as_bytes())?))
    }

    /// The first item of `list` is the name.
    pub(in crate::ingress) fn of_list(list: View<'_>) -> Result<Self, String> {
        let mut items = list.children();
        let name = items
            .next()
            .filter(|_| list.is_list())
            .ok_or("expected a list that starts with the event name")?;
        Self::new(name, items)
    }

    /// Fails unless the name is a string or a number, because a client disconnects on any other name.
    pub(in crate::ingress) fn new<'a>(
        name: View<'a>,
        args: impl Iterator<Item = View<'a>> + Clone,
    ) -> Result<Self, String> {
        let text = match name.head() {
            Token::Text(text) => text.to_owned(),
            Token::Other(ValueRef::Integer(number)) => number.to_string(),
            Token::Other(ValueRef::F64(number)) if number.is_finite() => number.to_string(),
            _ => return Err("the event name must be a string or a number".into()),
        };
        let (count, bytes) =
            args.clone().fold((1, 0), |(count, bytes), arg| (count + 1, bytes + arg.bytes().len()));
        let mut list = Vec::with_capacity(5 + name.bytes().len() + bytes);
        Token::List(count).write(&mut list);
        [name].into_iter().chain(args).for_each(|item| list.extend_from_slice(item.bytes()));
        Ok(Self { name: text, list: list.into() })
    }

    pub(in crate::ingress) fn name(&self) -> &str {
        &self.name
    }

    /// Encodes the event for clients that use `parser`. Fails if the name is reserved, or if the JSON would exceed `max_bytes`.
    pub(in crate::ingress) fn for_clients(
        &self,
        parser: SocketIoParser,
        max_bytes: usize,
    ) -> Result<(PayloadKind, Payload), String> {
        check_name(self.name.as_bytes())?;
        let list = View::of_checked(&self.list);
        if parser == SocketIoParser::MsgPack {
            let mut packed = Vec::with_capacity(self.list.len());
            list.tokens().for_each(|token| token.write(&mut packed));
            return Ok((PayloadKind::SocketIoBytes, (packed.into(), SmallVec::new())));
        }
        let mut json = self.writer(max_bytes);
        json.attachments = Some(Vec::new());
        json.value(list).map_err(|error| error.to_string())?;
        let (mut payload, attachments) = (json.text, json.attachments.unwrap_or_default());
        attachments.iter().for_each(|attachment| payload.extend_from_slice(attachment));
        // MessagePack limits binary data to a 32-bit length.
        let lengths = attachments.iter().map(|attachment| attachment.len() as u32).collect();
        Ok((PayloadKind::SocketIoText, (payload.into(), lengths)))
    }

    /// The argument count, and the arguments as JSON for servers: `null` for none, the bare value for one, and an array for several.
    pub(in crate::ingress) fn for_servers(&self, max_bytes: usize) -> Result<(usize, Bytes), String> {
        let args = View::of_checked(&self.list).children().skip(1);
        let (count, mut json) = (args.clone().count(), self.writer(max_bytes));
        let written = match count {
            0 => json.value(View::NIL),
            1 => args.into_iter().try_for_each(|arg| json.value(arg)),
            _ => (args.enumerate())
                .try_for_each(|(index, arg)| {
                    json.write_all(if index == 0 { b"[" } else { b"," }).and_then(|()| json.value(arg))
                })
                .and_then(|()| json.write_all(b"]")),
        };
        written.map(|()| (count, json.text.into())).map_err(|error| error.to_string())
    }

    fn writer(&self, max_bytes: usize) -> JsonWriter<'_> {
        JsonWriter { text: Vec::new(), attachments: None, max_bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::super::msgpack::MAX_DEPTH;
    use super::*;

    fn event(arg: &[u8]) -> Event {
        Event::of_list(View::new(&[b"\x92\xa1e", arg].concat()).unwrap()).unwrap()
    }

    fn json(event: &Event, max_bytes: usize) -> Result<String, String> {
        let (_, (payload, _)) = event.for_clients(SocketIoParser::Common, max_bytes)?;
        Ok(payload.escape_ascii().to_string().replace("\\\"", "'"))
    }

    /// Values that only emitters in other languages, or older ones, can send.
    #[test]
    fn values_are_encoded_as_the_redis_adapter_delivers_them() {
        for (arg, expected) in [
            (&b"\x82\xa1a\xd4\0\0\xa1b\x91\xd4\0\0"[..], "{'b':[null]}]"),
            (b"\x84\x01\x01\xc0\x02\xc3\x03\xc4\x01k\x04", "{'1':1,'null':2,'true':3,'k':4}]"),
            (b"\xca\x3d\xcc\xcc\xcd", "0.10000000149011612]"),
            (b"\xcf\xff\xff\xff\xff\xff\xff\xff\xff", "18446744073709551615]"),
            (b"\xd7\0\xff\xff\xff\xff\xff\xff\xff\xfb", "'1969-12-31T23:59:59.995Z']"),
            (b"\xd7\0\x7f\xff\xff\xff\xff\xff\xff\xff", "null]"),
            (b"\xc7\x08\0abcdefgh", "{'_placeholder':true,'num':0}]abcdefgh"),
            (b"\xd4\x05x", "[5,{'_placeholder':true,'num':0}]]x"),
        ] {
            assert_eq!(json(&event(arg), 100).unwrap(), format!("['e',{expected}"));
        }
        assert_eq!(json(&event(b"\x81\x90\x01"), 100).unwrap_err(), "a map key must be a string or a number");
    }

    #[test]
    fn json_stops_at_the_limit() {
        let nils = event(&[&b"\xdc\x00\x64"[..], &[0xc0; 100]].concat());
        assert_eq!(json(&nils, 507).map(|json| json.len()), Ok(507));
        assert_eq!(json(&nils, 506).unwrap_err(), "the event exceeds 506 bytes as JSON");
        assert!(nils.for_servers(500).is_err());
    }

    #[test]
    fn the_deepest_event_fits_on_the_stack() {
        let arg = format!("{}1{}", r#"{"a":"#.repeat(MAX_DEPTH - 1), "}".repeat(MAX_DEPTH - 1));
        let (count, json) = Event::from_json("e", [&*arg]).unwrap().for_servers(usize::MAX).unwrap();
        assert_eq!((count, &json[..]), (1, arg.as_bytes()));
    }

    #[test]
    fn floats_keep_every_digit() {
        for float in (0..1000).map(|number| f64::from(number) / 7.3) {
            let (_, json) = Event::from_json("e", [&*float.to_string()]).unwrap().for_servers(100).unwrap();
            assert_eq!(str::from_utf8(&json).unwrap().parse(), Ok(float));
        }
    }

    #[test]
    fn names_that_would_disconnect_clients_are_refused() {
        for list in
            [&b"\x91\xc0"[..], b"\x91\x80", b"\x91\xcb\x7f\xf8\0\0\0\0\0\0", b"\x90", b"\x81\xa1e\x01"]
        {
            assert!(Event::of_list(View::new(list).unwrap()).is_err(), "{list:?}");
        }
        assert!(json(&Event::from_json("connect", []).unwrap(), 100).unwrap_err().contains("reserved"));
    }
}
