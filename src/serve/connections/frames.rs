//! Follows the bytes of a WebSocket just far enough to insert a ping, and to recognize its pong and a `noop` (pure). RFC 6455, section 5.2,
//! has the format.

use crate::engine::forwarding::flush::NOOP;

/// The first byte of an uncompressed text, of a ping and of a pong.
pub(super) const TEXT: u8 = 0x81;
const PING: u8 = 0x89;
const PONG: u8 = 0x8a;
const MASKED: u8 = 0x80;
const MASK_BYTES: usize = 4;
const TOKEN_BYTES: usize = 8;
const END_OF_HEAD: &[u8] = b"\r\n\r\n";

/// The payload of a ping. Its pong repeats it.
pub(super) type Token = [u8; TOKEN_BYTES];

/// Where a server is in writing its handshake response and its frames.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Position {
    /// In the response, after this many bytes of its empty line.
    Head(usize),
    /// Between two frames.
    Boundary,
    /// Before the second byte of a frame.
    Length { is_text: bool },
    /// Before the only byte of a text.
    Character,
    /// In an extended length, with its value so far.
    LongLength { left: u8, length: u64 },
    /// With this many bytes left.
    Payload(u64),
}

/// Searches the bytes from a client for what looks like the pong of a token. It needs no frame boundaries, so it costs nothing before a ping.
#[derive(Debug, Default)]
pub(super) struct Pongs {
    last: [u8; 2 + MASK_BYTES + TOKEN_BYTES],
}

pub(super) fn ping(token: &[u8]) -> Vec<u8> {
    [&[PING, token.len() as u8][..], token].concat()
}

impl Position {
    /// The position before `bytes`, if they begin a response that accepts a WebSocket.
    pub(super) fn before(bytes: &[u8]) -> Option<Self> {
        let is_upgrade = |line: &[u8]| line.trim_ascii().eq_ignore_ascii_case(b"upgrade: websocket");
        (bytes.starts_with(b"HTTP/1.1 101") && bytes.split(|byte| *byte == b'\n').any(is_upgrade))
            .then_some(Self::Head(0))
    }

    /// Passes bytes that were written. Returns whether a `noop` ends in them.
    pub(super) fn advance(&mut self, mut bytes: &[u8]) -> bool {
        let mut has_noop = false;
        while let Some(&byte) = bytes.first() {
            let step = self.step().min(bytes.len());
            *self = match *self {
                Self::Head(matched) if byte != END_OF_HEAD[matched] => Self::Head(0),
                Self::Head(matched) if matched + 1 < END_OF_HEAD.len() => Self::Head(matched + 1),
                Self::Head(_) => Self::Boundary,
                Self::Boundary => Self::Length { is_text: byte == TEXT },
                Self::Character => {
                    has_noop |= byte == NOOP;
                    Self::Boundary
                }
                Self::Length { is_text } => match byte {
                    1 if is_text => Self::Character,
                    126 => Self::LongLength { left: 2, length: 0 },
                    127 => Self::LongLength { left: 8, length: 0 },
                    length => Self::payload(length.into()),
                },
                Self::LongLength { left: 1, length } => Self::payload(length << 8 | u64::from(byte)),
                Self::LongLength { left, length } => {
                    Self::LongLength { left: left - 1, length: length << 8 | u64::from(byte) }
                }
                Self::Payload(left) => Self::payload(left - step as u64),
            };
            bytes = &bytes[step..];
        }
        has_noop
    }

    /// How many bytes can be written without passing a boundary.
    pub(super) fn step(&self) -> usize {
        match *self {
            Self::Payload(left) => usize::try_from(left).unwrap_or(usize::MAX),
            _ => 1,
        }
    }

    fn payload(left: u64) -> Self {
        if left == 0 { Self::Boundary } else { Self::Payload(left) }
    }
}

impl Pongs {
    /// The tokens of the pongs that end within these next bytes.
    pub(super) fn within(&mut self, bytes: &[u8]) -> impl Iterator<Item = Token> {
        bytes.iter().filter_map(|&byte| {
            self.last.rotate_left(1);
            self.last[self.last.len() - 1] = byte;
            let (header, rest) = self.last.split_at(2);
            let (mask, payload) = rest.split_at(MASK_BYTES);
            (header == [PONG, MASKED | TOKEN_BYTES as u8])
                .then(|| std::array::from_fn(|index| payload[index] ^ mask[index % MASK_BYTES]))
        })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::tests::cases;

    pub(in super::super) const HEAD: &[u8] =
        b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: WebSocket\r\nConnection: Upgrade\r\n\r\n";

    pub(in super::super) fn frame(length: usize) -> Vec<u8> {
        let header = match length {
            ..126 => vec![0x82, length as u8],
            126..65_536 => [&[0x82, 126][..], &(length as u16).to_be_bytes()].concat(),
            _ => [&[0x82, 127][..], &(length as u64).to_be_bytes()].concat(),
        };
        [header, vec![b'\n'; length]].concat()
    }

    pub(in super::super) fn pong(token: &[u8]) -> Vec<u8> {
        let mask = [1, 2, 3, 4];
        let payload = token.iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask);
        [PONG, MASKED | token.len() as u8].into_iter().chain(mask).chain(payload).collect()
    }

    #[test]
    fn only_a_websocket_handshake_has_frames() {
        assert_eq!(Position::before(HEAD), Some(Position::Head(0)));
        assert_eq!(Position::before(b"HTTP/1.1 101 Switching Protocols\r\nupgrade: h2c\r\n\r\n"), None);
        assert_eq!(Position::before(b"HTTP/1.1 426 Upgrade Required\r\nupgrade: websocket\r\n\r\n"), None);
    }

    #[test]
    fn boundaries_are_found_however_the_writes_are_split() {
        cases(200, |random| {
            let (mut bytes, mut boundaries) = (HEAD.to_vec(), vec![HEAD.len()]);
            for _ in 0..5 {
                bytes.extend(frame(*random.choose(&[0, 1, 125, 126, 65_535, 65_536])?));
                boundaries.push(bytes.len());
            }
            let (mut position, mut written) = (Position::Head(0), 0);
            while written < bytes.len() {
                let length = *random.choose(&[position.step(), 1, 3, 200, 70_000])?;
                let end = bytes.len().min(written + length);
                position.advance(&bytes[written..end]);
                written = end;
                assert_eq!(position == Position::Boundary, boundaries.contains(&written));
                assert!(!boundaries.iter().any(|at| (written + 1..written + position.step()).contains(at)));
            }
            Ok(())
        });
    }

    #[test]
    fn only_a_whole_text_frame_is_a_noop() {
        let mut position = Position::Boundary;
        for other in [&b"\x81\x012"[..], b"\x82\x016", b"\x81\x0266", b"\x82\x03\x81\x016", b"\x81\x01"] {
            assert!(!position.advance(other), "{other:?}");
        }
        assert!(position.advance(b"6\x81\x012"));
        assert_eq!(position, Position::Boundary);
    }

    #[test]
    fn a_pong_is_found_across_reads() {
        let (mut pongs, own) = (Pongs::default(), pong(&ping(b"12345678")[2..]));
        assert_eq!(pongs.within(&[&pong(b""), &own[..5]].concat()).count(), 0);
        assert_eq!(Vec::from_iter(pongs.within(&[&own[5..], b"more"].concat())), [*b"12345678"]);
    }
}
