//! The subset of the Redis protocol (RESP) that emitters use (pure). Size limits apply before a command's bytes are buffered.

use std::io::Write;

use bytes::{Buf, Bytes, BytesMut};

/// The maximum length of a line: a length prefix, or an inline command such as a health check.
const MAX_LINE: usize = 1024;
/// After a larger command, the receive buffer is replaced, so that its memory is freed.
const MAX_KEPT_BYTES: usize = 256 << 10;

/// The size limits of a command.
#[derive(Debug, Clone, Copy)]
pub(in crate::ingress) struct Limits {
    pub(in crate::ingress) args: usize,
    pub(in crate::ingress) bytes: usize,
}

/// A command from a Redis client.
#[derive(Debug, PartialEq)]
pub(in crate::ingress) enum RespCommand {
    /// The name and the arguments.
    Complete(Vec<Bytes>),
    /// The name of a command that exceeds [`Limits::bytes`]. Its arguments are discarded as they arrive.
    TooLarge(Bytes),
}

/// Splits commands off the front of the receive buffer.
#[derive(Default)]
pub(in crate::ingress) struct Decoder {
    /// The remainder of an oversized command: the bytes left in the current argument, and the number of further arguments.
    discard: (usize, usize),
}

impl Decoder {
    /// Returns `None` if the next command is still incomplete.
    pub(in crate::ingress) fn next(
        &mut self,
        received: &mut BytesMut,
        limits: Limits,
    ) -> Result<Option<RespCommand>, String> {
        let mut at = 0;
        if !self.discard(received)? {
            return Ok(None);
        }
        let Some(first) = line(received, &mut at)? else { return Ok(None) };
        if first.first() != Some(&b'*') {
            let words = first.split(|byte| byte.is_ascii_whitespace()).filter(|word| !word.is_empty());
            let words = words.map(Bytes::copy_from_slice).collect();
            received.advance(at);
            return Ok(Some(RespCommand::Complete(words)));
        }
        let count = number(&first[1..]).filter(|count| *count <= limits.args);
        let count = count.ok_or_else(|| format!("a command may have {} arguments", limits.args))?;
        let (mut ranges, mut total) = (Vec::with_capacity(count), 0);
        for index in 0..count {
            let Some(length) = length(received, &mut at)? else { return Ok(None) };
            total += length;
            if total > limits.bytes {
                let name = Bytes::copy_from_slice(&received[ranges.first().cloned().unwrap_or(0..0)]);
                received.advance(at);
                self.discard = (length + 2, count - index - 1);
                return Ok(Some(RespCommand::TooLarge(name)));
            }
            ranges.push(at..at + length);
            at += length + 2;
        }
        if received.len() < at {
            return Ok(None);
        }
        let command = received.split_to(at).freeze();
        if at > MAX_KEPT_BYTES {
            *received = BytesMut::from(&received[..]);
        }
        Ok(Some(RespCommand::Complete(ranges.into_iter().map(|range| command.slice(range)).collect())))
    }

    /// Whether the arguments of an oversized command are still arriving.
    fn is_discarding(&self) -> bool {
        self.discard != (0, 0)
    }

    /// Returns whether nothing is left to discard.
    fn discard(&mut self, received: &mut BytesMut) -> Result<bool, String> {
        while self.is_discarding() {
            let (bytes, args) = &mut self.discard;
            let mut at = received.len().min(*bytes);
            *bytes -= at;
            if at == 0
                && *bytes == 0
                && let Some(length) = length(received, &mut at)?
            {
                (*bytes, *args) = (length + 2, *args - 1);
            }
            if at == 0 {
                return Ok(false);
            }
            received.advance(at);
        }
        Ok(true)
    }
}

/// Reads the length prefix of an argument.
fn length(received: &BytesMut, at: &mut usize) -> Result<Option<usize>, String> {
    let length = |header: &[u8]| {
        header.strip_prefix(b"$").and_then(number).ok_or("expected the length of an argument")
    };
    Ok(line(received, at)?.map(length).transpose()?)
}

fn line<'r>(received: &'r BytesMut, at: &mut usize) -> Result<Option<&'r [u8]>, String> {
    let rest = received.get(*at..).unwrap_or_default();
    let end = rest.iter().take(MAX_LINE).position(|byte| *byte == b'\n');
    let Some(end) = end else {
        return if rest.len() < MAX_LINE { Ok(None) } else { Err("line too long".into()) };
    };
    *at += end + 1;
    Ok(Some(rest[..end].strip_suffix(b"\r").unwrap_or(&rest[..end])))
}

fn number(digits: &[u8]) -> Option<usize> {
    // A limit far above all others, so that sums do not overflow.
    str::from_utf8(digits).ok()?.parse().ok().filter(|number| *number <= 1 << 32)
}

/// A RESP reply.
#[derive(Debug, Clone, PartialEq)]
pub(in crate::ingress) enum Reply {
    Done,
    /// A simple string, without line breaks.
    Simple(&'static str),
    Error(String),
    Number(u64),
    Text(Bytes),
    Nothing,
    List(Vec<Reply>),
    Map(Vec<(&'static str, Reply)>),
}

impl Reply {
    pub(in crate::ingress) fn text(text: impl Into<Bytes>) -> Self {
        Self::Text(text.into())
    }

    /// Encodes the reply as RESP2 or RESP3.
    pub(in crate::ingress) fn write(&self, version: u8, to: &mut Vec<u8>) {
        let _ = match self {
            Self::Done => write!(to, "+OK\r\n"),
            Self::Simple(text) => write!(to, "+{text}\r\n"),
            Self::Error(text) => write!(to, "-{}\r\n", text.replace(['\r', '\n'], " ")),
            Self::Number(number) => write!(to, ":{number}\r\n"),
            Self::Text(text) => {
                write!(to, "${}\r\n", text.len()).map(|()| to.extend(text.iter().chain(b"\r\n")))
            }
            Self::Nothing => write!(to, "{}\r\n", if version == 3 { "_" } else { "$-1" }),
            Self::List(replies) => {
                let _ = write!(to, "*{}\r\n", replies.len());
                return replies.iter().for_each(|reply| reply.write(version, to));
            }
            Self::Map(pairs) => {
                let _ = if version == 3 {
                    write!(to, "%{}\r\n", pairs.len())
                } else {
                    write!(to, "*{}\r\n", 2 * pairs.len())
                };
                return pairs.iter().for_each(|(name, reply)| {
                    Self::text(*name).write(version, to);
                    reply.write(version, to);
                });
            }
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits { args: 3, bytes: 100 };

    /// Decodes a stream, and checks that the result does not depend on packet boundaries.
    fn commands(sent: &[u8]) -> Vec<RespCommand> {
        let cut = |size| {
            let (mut decoder, mut received, mut commands) = (Decoder::default(), BytesMut::new(), Vec::new());
            for packet in sent.chunks(size) {
                received.extend_from_slice(packet);
                commands.extend(std::iter::from_fn(|| decoder.next(&mut received, LIMITS).unwrap()));
                assert!(received.len() < LIMITS.bytes);
            }
            commands
        };
        (1..sent.len()).for_each(|size| assert_eq!(cut(size), cut(sent.len()), "{size}"));
        cut(sent.len())
    }

    fn complete(words: &[&'static str]) -> RespCommand {
        RespCommand::Complete(words.iter().copied().map(Bytes::from).collect())
    }

    #[test]
    fn decoding_is_independent_of_packet_boundaries() {
        let sent = b"PING\r\n*2\r\n$4\r\nECHO\r\n$2\r\n\r\n\r\n*0\r\n\r\nINFO server\n";
        assert_eq!(
            commands(sent),
            [&["PING"][..], &["ECHO", "\r\n"], &[], &[], &["INFO", "server"]].map(complete)
        );
    }

    #[test]
    fn a_command_that_is_too_large_is_skipped() {
        let large = "QUIT\r\n".repeat(50);
        let sent = format!(
            "*3\r\n$4\r\nXADD\r\n$300\r\n{large}\r\n$4\r\nQUIT\r\nPING\r\n*1\r\n$300\r\n{large}\r\nINFO\r\n"
        );
        let too_large = |name: &'static str| RespCommand::TooLarge(name.into());
        assert_eq!(
            commands(sent.as_bytes()),
            [too_large("XADD"), complete(&["PING"]), too_large(""), complete(&["INFO"])]
        );
    }

    #[test]
    fn limits_are_errors_before_the_bytes_arrive() {
        let cut = |text: &str| Decoder::default().next(&mut text.into(), LIMITS);
        for (text, error) in [
            ("*4\r\n", "a command may have 3 arguments"),
            ("*-1\r\n", "a command may have 3 arguments"),
            ("*2\r\n$60\r\n", ""),
            ("*1\r\n:7\r\n", "expected the length of an argument"),
            ("*1\r\n$99999999999999999999\r\n", "expected the length of an argument"),
            (&"x".repeat(MAX_LINE), "line too long"),
        ] {
            assert_eq!(cut(text).err().unwrap_or_default(), error, "{text}");
        }
    }

    #[test]
    fn any_bytes_are_commands_or_an_error() {
        crate::tests::cases(1_000, |random| {
            let mut received = BytesMut::from(random.arbitrary::<&[u8]>()?);
            let mut decoder = Decoder::default();
            while decoder.next(&mut received, LIMITS).is_ok_and(|command| command.is_some()) {}
            Ok(())
        });
    }

    #[test]
    fn replies_are_encoded_as_resp2_or_resp3() {
        let reply = Reply::Map(vec![("a", Reply::Nothing), ("b", Reply::List(vec![Reply::Number(1)]))]);
        let written = |version| {
            let mut text = Vec::new();
            reply.write(version, &mut text);
            String::from_utf8(text).unwrap()
        };
        assert_eq!(written(2), "*4\r\n$1\r\na\r\n$-1\r\n$1\r\nb\r\n*1\r\n:1\r\n");
        assert_eq!(written(3), "%2\r\n$1\r\na\r\n_\r\n$1\r\nb\r\n*1\r\n:1\r\n");
    }
}
