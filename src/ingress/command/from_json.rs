//! Converts JSON to MessagePack while it is parsed (pure).

use std::borrow::Cow;
use std::fmt;

use rmp::Marker;
use rmpv::ValueRef;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

use super::msgpack::{MAX_DEPTH, Token, too_deep};

/// The result is at most 2.5 times as long as `text`. The worst case is a list of empty lists.
pub(in crate::ingress) fn from_json(text: &[u8]) -> Result<Vec<u8>, String> {
    let (text, mut packed) = (without_lone_surrogates(text), Vec::with_capacity(text.len()));
    let mut parser = serde_json::Deserializer::from_slice(&text);
    parser.disable_recursion_limit();
    let parsed = Converter { to: &mut packed, depth: 0 }.deserialize(&mut parser).and_then(|()| parser.end());
    parsed.map(|()| packed).map_err(|error| error.to_string())
}

/// Replaces each escaped lone surrogate with U+FFFD. JavaScript produces one when it cuts a string inside an emoji, and serde_json
/// rejects it.
fn without_lone_surrogates(text: &[u8]) -> Cow<'_, [u8]> {
    let unit = |at: usize| {
        let digits = text.get(at..at + 6)?.strip_prefix(b"\\u")?;
        u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
    };
    let (mut fixed, mut at) = (Cow::Borrowed(text), 0);
    while let Some(skipped) = text.get(at..).and_then(|rest| rest.iter().position(|byte| *byte == b'\\')) {
        at += skipped;
        at += match unit(at) {
            Some(0xd800..=0xdbff) if matches!(unit(at + 6), Some(0xdc00..=0xdfff)) => 12,
            Some(0xd800..=0xdfff) => {
                fixed.to_mut()[at + 2..at + 6].copy_from_slice(b"fffd");
                6
            }
            _ => 2,
        };
    }
    fixed
}

struct Converter<'a> {
    to: &'a mut Vec<u8>,
    depth: usize,
}

impl Converter<'_> {
    fn write<E>(self, token: Token<'_>) -> Result<(), E> {
        token.write(self.to);
        Ok(())
    }

    /// Writes a list or map whose length is patched in at the end. `next` converts one entry, and returns false if there is none.
    fn collect<E: Error>(
        self,
        marker: Marker,
        mut next: impl FnMut(&mut Vec<u8>, usize) -> Result<bool, E>,
    ) -> Result<(), E> {
        if self.depth == MAX_DEPTH {
            return Err(E::custom(too_deep()));
        }
        self.to.extend([marker.to_u8(), 0, 0, 0, 0]);
        let (header_end, mut len) = (self.to.len(), 0_u32);
        while next(self.to, self.depth + 1)? {
            len += 1;
        }
        self.to[header_end - 4..header_end].copy_from_slice(&len.to_be_bytes());
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for Converter<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<(), D::Error> {
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Converter<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        self.write(Token::Other(ValueRef::Nil))
    }

    fn visit_bool<E>(self, value: bool) -> Result<(), E> {
        self.write(Token::Other(ValueRef::Boolean(value)))
    }

    fn visit_i64<E>(self, value: i64) -> Result<(), E> {
        self.write(Token::Other(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<(), E> {
        self.write(Token::Other(value.into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<(), E> {
        self.write(Token::Other(value.into()))
    }

    fn visit_str<E>(self, value: &str) -> Result<(), E> {
        self.write(Token::Text(value))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        self.collect(Marker::Array32, |to, depth| {
            Ok(list.next_element_seed(Converter { to, depth })?.is_some())
        })
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        self.collect(Marker::Map32, |to, depth| match map.next_key_seed(Converter { to, depth })? {
            Some(()) => map.next_value_seed(Converter { to, depth }).map(|()| true),
            None => Ok(false),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::msgpack::View;
    use super::*;

    #[test]
    fn only_lone_surrogates_are_replaced() {
        let packed = from_json(br#""\ud83d\ude00 \ud83d \ude00\ud83d\ud83d\ude00 \\ud83d \ud83d""#).unwrap();
        assert_eq!(
            View::new(&packed).unwrap().as_str(),
            Some("😀 \u{fffd} \u{fffd}\u{fffd}😀 \\ud83d \u{fffd}")
        );
    }

    #[test]
    fn depth_is_limited() {
        let nested =
            |depth| from_json(format!("{}1{}", r#"{"a":"#.repeat(depth), "}".repeat(depth)).as_bytes());
        assert!(View::new(&nested(MAX_DEPTH).unwrap()).is_ok());
        assert!(nested(1_000_000).unwrap_err().starts_with(&too_deep()));
    }
}
