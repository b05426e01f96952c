//! Reads a command's MessagePack data in place (pure). JSON is [converted](super::from_json) first.
//!
//! Invariant: no value tree is built, because a tree takes up to 40 times the memory of its message.

use rmp::Marker;
use rmpv::ValueRef;

/// The maximum nesting depth of lists and maps. A deeper message is refused. JavaScript and Python fail at a similar depth.
pub(in crate::ingress) const MAX_DEPTH: usize = 1_000;

/// A scalar, or the start of a list or map.
#[derive(Debug, Clone, PartialEq)]
pub(in crate::ingress) enum Token<'a> {
    List(u32),
    Map(u32),
    Text(&'a str),
    /// A string that is not valid UTF-8.
    Raw(&'a [u8]),
    Binary(&'a [u8]),
    /// Milliseconds since 1970.
    Date(i64),
    Undefined,
    /// Nil, a boolean, a number, or an unknown extension.
    Other(ValueRef<'a>),
}

impl<'a> Token<'a> {
    /// Reads a token as notepack.io does, the codec of the Redis adapter.
    fn read(rest: &mut &'a [u8]) -> Result<Self, String> {
        let start = *rest;
        let marker = Marker::from_u8(*start.first().ok_or("unexpected end of input")?);
        let value = match marker {
            Marker::FixArray(_) | Marker::Array16 | Marker::Array32 => {
                return rmp::decode::read_array_len(rest).map(Self::List).map_err(|error| error.to_string());
            }
            Marker::FixMap(_) | Marker::Map16 | Marker::Map32 => {
                return rmp::decode::read_map_len(rest).map(Self::Map).map_err(|error| error.to_string());
            }
            _ => rmpv::decode::read_value_ref(rest).map_err(|error| error.to_string())?,
        };
        Ok(match value {
            ValueRef::String(text) => {
                let end = start.len() - rest.len();
                let bytes = &start[end - text.as_bytes().len()..end];
                text.into_str().map_or(Self::Raw(bytes), Self::Text)
            }
            ValueRef::Binary(bytes) => Self::Binary(bytes),
            ValueRef::Ext(0, _) if marker == Marker::FixExt1 => Self::Undefined,
            // An `ArrayBuffer` of notepack.io 2.
            ValueRef::Ext(0, bytes) if matches!(marker, Marker::Ext8 | Marker::Ext16 | Marker::Ext32) => {
                Self::Binary(bytes)
            }
            ValueRef::Ext(kind, bytes) => date_ms(kind, bytes).map_or(Self::Other(value), Self::Date),
            other => Self::Other(other),
        })
    }

    /// Writes the token as notepack.io 2 does, the codec of socket.io-msgpack-parser.
    pub(in crate::ingress) fn write(&self, to: &mut Vec<u8>) {
        // Writing to memory cannot fail.
        let scalar = |to: &mut Vec<u8>, value: ValueRef<'_>| _ = rmpv::encode::write_value_ref(to, &value);
        match *self {
            Self::List(len) => _ = rmp::encode::write_array_len(to, len),
            Self::Map(len) => _ = rmp::encode::write_map_len(to, len),
            Self::Text(text) => scalar(to, ValueRef::from(text)),
            Self::Raw(bytes) => scalar(to, ValueRef::from(&*String::from_utf8_lossy(bytes))),
            Self::Binary(bytes) => scalar(to, ValueRef::Binary(bytes)),
            Self::Date(ms) => scalar(to, ValueRef::Ext(0, &ms.to_be_bytes())),
            Self::Undefined => scalar(to, ValueRef::Ext(0, &[0])),
            Self::Other(ref value) => scalar(to, value.clone()),
        }
    }

    /// The number of values that follow as its contents.
    pub(in crate::ingress) fn children(&self) -> u64 {
        match *self {
            Self::List(len) => len.into(),
            Self::Map(len) => 2 * u64::from(len),
            _ => 0,
        }
    }
}

/// Decodes a MessagePack timestamp or a notepack.io 2 date, as milliseconds since 1970.
fn date_ms(kind: i8, bytes: &[u8]) -> Option<i64> {
    let (seconds, nanoseconds) = match (kind, bytes.len()) {
        (0, 8) => return Some(i64::from_be_bytes(bytes.try_into().ok()?)),
        (-1, 4) => (u32::from_be_bytes(bytes.try_into().ok()?).into(), 0),
        (-1, 8) => {
            let both = u64::from_be_bytes(bytes.try_into().ok()?);
            ((both & 0x3_ffff_ffff).cast_signed(), (both >> 34).cast_signed())
        }
        (-1, 12) => {
            let (nanoseconds, seconds) = bytes.split_at(4);
            (
                i64::from_be_bytes(seconds.try_into().ok()?),
                u32::from_be_bytes(nanoseconds.try_into().ok()?).into(),
            )
        }
        _ => return None,
    };
    Some(seconds.saturating_mul(1000).saturating_add(nanoseconds / 1_000_000))
}

/// The tokens of well-formed MessagePack.
#[derive(Clone)]
pub(in crate::ingress) struct Tokens<'a>(&'a [u8]);

impl<'a> Iterator for Tokens<'a> {
    type Item = Token<'a>;

    fn next(&mut self) -> Option<Token<'a>> {
        if self.0.is_empty() { None } else { Token::read(&mut self.0).ok() }
    }
}

impl<'a> Tokens<'a> {
    /// The next value, with its contents.
    fn value(&mut self) -> Option<View<'a>> {
        let (start, mut left) = (self.0, 1);
        while left > 0 {
            left = left - 1 + self.next()?.children();
        }
        Some(View(&start[..start.len() - self.0.len()]))
    }
}

/// One well-formed value. Looking up a missing key gives nil.
#[derive(Debug, Clone, Copy)]
pub(in crate::ingress) struct View<'a>(&'a [u8]);

impl<'a> View<'a> {
    pub(in crate::ingress) const NIL: Self = Self(&[0xc0]);

    pub(in crate::ingress) fn new(bytes: &'a [u8]) -> Result<Self, String> {
        // The number of values that remain at each nesting level.
        let (mut rest, mut levels) = (bytes, vec![1_u64]);
        while let Some(left) = levels.last_mut() {
            if *left == 0 {
                levels.pop();
                continue;
            }
            *left -= 1;
            let token = Token::read(&mut rest).map_err(|error| format!("invalid MessagePack: {error}"))?;
            if matches!(token, Token::List(_) | Token::Map(_)) {
                if levels.len() > MAX_DEPTH {
                    return Err(too_deep());
                }
                levels.push(token.children());
            }
        }
        if rest.is_empty() { Ok(Self(bytes)) } else { Err("trailing bytes after the message".into()) }
    }

    /// Skips validation, for bytes that were assembled from views and tokens.
    pub(in crate::ingress) fn of_checked(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    pub(in crate::ingress) fn bytes(self) -> &'a [u8] {
        self.0
    }

    pub(in crate::ingress) fn tokens(self) -> Tokens<'a> {
        Tokens(self.0)
    }

    /// The first token.
    pub(in crate::ingress) fn head(self) -> Token<'a> {
        self.tokens().next().unwrap_or(Token::Undefined)
    }

    /// The items of a list, or the alternating keys and values of a map.
    pub(in crate::ingress) fn children(self) -> impl Iterator<Item = View<'a>> + Clone {
        let mut tokens = self.tokens();
        tokens.next();
        std::iter::from_fn(move || tokens.value())
    }

    pub(in crate::ingress) fn find(self, key: &str) -> Option<Self> {
        let mut children = self.children().take_while(|_| matches!(self.head(), Token::Map(_)));
        std::iter::from_fn(|| children.next().zip(children.next()))
            .find_map(|(name, value)| (name.as_str() == Some(key)).then_some(value))
    }

    pub(in crate::ingress) fn get(self, key: &str) -> Self {
        self.find(key).unwrap_or(Self::NIL)
    }

    pub(in crate::ingress) fn as_str(self) -> Option<&'a str> {
        if let Token::Text(text) = self.head() { Some(text) } else { None }
    }

    pub(in crate::ingress) fn as_u64(self) -> Option<u64> {
        if let Token::Other(value) = self.head() { value.as_u64() } else { None }
    }

    pub(in crate::ingress) fn is_list(self) -> bool {
        matches!(self.head(), Token::List(_))
    }

    pub(in crate::ingress) fn is_nil(self) -> bool {
        matches!(self.head(), Token::Other(ValueRef::Nil) | Token::Undefined)
    }

    pub(in crate::ingress) fn is_true(self) -> bool {
        self.head() == Token::Other(ValueRef::Boolean(true))
    }
}

pub(in crate::ingress) fn too_deep() -> String {
    format!("the message has more than {MAX_DEPTH} levels of lists and maps")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_whole_value_of_limited_depth_is_accepted() {
        let nested = |depth| [vec![0x91; depth], vec![0xc0]].concat();
        assert!(View::new(&nested(MAX_DEPTH)).is_ok());
        assert_eq!(View::new(&nested(MAX_DEPTH + 1)).unwrap_err(), too_deep());
        for bytes in [&b""[..], b"\x92\x01", b"\xa5abc", b"\xdd\xff\xff\xff\xff", b"\xc6\xff\xff\xff\xff"] {
            assert!(View::new(bytes).unwrap_err().starts_with("invalid MessagePack"), "{bytes:?}");
        }
    }

    #[test]
    fn a_key_is_found_only_in_the_map_itself() {
        // {"a": {"b": 1}, "c": ["b", 2], "b": 3}
        let map = View::new(b"\x83\xa1a\x81\xa1b\x01\xa1c\x92\xa1b\x02\xa1b\x03").unwrap();
        assert_eq!([map.get("b"), map.get("a").get("b")].map(View::as_u64), [Some(3), Some(1)]);
        assert!(map.get("c").find("b").is_none() && map.get("d").is_nil());
    }
}
