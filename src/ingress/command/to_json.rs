//! Converts MessagePack to JSON, matching `JSON.stringify` of the value that the Redis adapter decodes (pure).

use std::io::{self, Write};

use rmpv::ValueRef;
use serde::Serialize;
use time::OffsetDateTime;

use super::msgpack::{Token, Tokens, View};

/// The range of a `Date` in JavaScript, in milliseconds from 1970.
const MAX_DATE_MS: i64 = 8_640_000_000_000_000;
/// The Gregorian calendar repeats after 400 years.
const CYCLE_MS: i64 = 146_097 * 86_400_000;

/// Writes JSON up to a size limit, because one byte of MessagePack can expand to six.
pub(super) struct JsonWriter<'a> {
    pub(super) text: Vec<u8>,
    /// The binary attachments for Socket.IO placeholders. With `None`, binary data is written the way Node.js serializes a `Buffer`.
    pub(super) attachments: Option<Vec<&'a [u8]>>,
    pub(super) max_bytes: usize,
}

impl Write for JsonWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.text.len() + bytes.len() > self.max_bytes {
            return Err(io::Error::other(format!("the event exceeds {} bytes as JSON", self.max_bytes)));
        }
        self.text.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> JsonWriter<'a> {
    pub(super) fn value(&mut self, value: View<'a>) -> io::Result<()> {
        self.next(&mut value.tokens())
    }

    fn next(&mut self, tokens: &mut Tokens<'a>) -> io::Result<()> {
        match tokens.next().ok_or(io::ErrorKind::UnexpectedEof)? {
            Token::List(len) => {
                self.write_all(b"[")?;
                for index in 0..len {
                    self.write_all(if index == 0 { b"" } else { b"," })?;
                    self.next(tokens)?;
                }
                self.write_all(b"]")
            }
            Token::Map(len) => {
                self.write_all(b"{")?;
                let mut separator = &b""[..];
                for _ in 0..len {
                    if self.key(tokens, separator)? {
                        separator = b",";
                        self.next(tokens)?;
                    }
                }
                self.write_all(b"}")
            }
            scalar => self.scalar(scalar),
        }
    }

    /// Writes a map key. If the value is `undefined`, skips the entry and returns false.
    fn key(&mut self, tokens: &mut Tokens<'a>, separator: &[u8]) -> io::Result<bool> {
        let key = tokens.next();
        if key.as_ref().is_some_and(|key| key.children() == 0)
            && tokens.clone().next() == Some(Token::Undefined)
        {
            tokens.next();
            return Ok(false);
        }
        self.write_all(separator)?;
        match key {
            Some(Token::Text(text)) => self.serialize(text)?,
            Some(Token::Binary(bytes) | Token::Raw(bytes)) => {
                self.serialize(&String::from_utf8_lossy(bytes))?
            }
            Some(Token::Other(ValueRef::Nil)) => self.serialize("null")?,
            Some(Token::Other(value)) if !matches!(value, ValueRef::Ext(..)) => write!(self, "\"{value}\"")?,
            _ => return Err(io::Error::other("a map key must be a string or a number")),
        }
        self.write_all(b":").map(|()| true)
    }

    fn scalar(&mut self, token: Token<'a>) -> io::Result<()> {
        match token {
            Token::Text(text) => self.serialize(text),
            Token::Raw(bytes) => self.serialize(&String::from_utf8_lossy(bytes)),
            Token::Binary(bytes) => self.binary(bytes),
            Token::Date(ms) => self.serialize(&iso_date(ms)),
            Token::Other(ValueRef::Boolean(value)) => self.serialize(&value),
            Token::Other(ValueRef::Integer(value)) => write!(self, "{value}"),
            Token::Other(ValueRef::F32(value)) => self.serialize(&f64::from(value)),
            Token::Other(ValueRef::F64(value)) => self.serialize(&value),
            Token::Other(ValueRef::Ext(kind, bytes)) => {
                write!(self, "[{kind},")?;
                self.binary(bytes)?;
                self.write_all(b"]")
            }
            _ => self.write_all(b"null"),
        }
    }

    fn binary(&mut self, bytes: &'a [u8]) -> io::Result<()> {
        let Some(attachments) = &mut self.attachments else {
            self.write_all(br#"{"type":"Buffer","data":"#)?;
            self.serialize(bytes)?;
            return self.write_all(b"}");
        };
        let number = attachments.len();
        attachments.push(bytes);
        write!(self, r#"{{"_placeholder":true,"num":{number}}}"#)
    }

    fn serialize(&mut self, value: &(impl Serialize + ?Sized)) -> io::Result<()> {
        Ok(serde_json::to_writer(self, value)?)
    }
}

/// As `Date.prototype.toJSON`.
fn iso_date(ms: i64) -> Option<String> {
    let in_cycle = (-MAX_DATE_MS..=MAX_DATE_MS).contains(&ms).then(|| ms.rem_euclid(CYCLE_MS))?;
    let date = OffsetDateTime::from_unix_timestamp_nanos(i128::from(in_cycle) * 1_000_000).ok()?;
    let year = i64::from(date.year()) + 400 * ms.div_euclid(CYCLE_MS);
    let year = if (0..=9999).contains(&year) { format!("{year:04}") } else { format!("{year:+07}") };
    let (month, day, (hour, minute, second, milli)) =
        (u8::from(date.month()), date.day(), date.to_hms_milli());
    Some(format!("{year}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{milli:03}Z"))
}
