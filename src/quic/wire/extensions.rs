//! Protocol extensions, for feature negotiation. A server lists the extensions that it supports after its Hello header.
//!
//! Each extension is encoded as type, length and value, so a server can skip unknown ones. A link uses an optional feature only if both
//! servers have advertised its extension.

use super::{BINCODE, FrameError};
use crate::base::domain::Domain;

/// The extensions that have a value, or that a peer can lack. The numbers are on the wire. A new extension gets the next number, and numbers
/// are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Extension {
    /// The value is the roomcast version, as text.
    Version = 1,
    /// On a link, the value is empty. The value [`FOR_FORWARDING`] marks a forwarding connection, which is not a link.
    Forwarding = 4,
    /// The server responds to and relays cluster status surveys, which use their own streams. It needs the feature `status`.
    Survey = 10,
    /// The value is the name of the server's failure domain, or empty.
    FailureDomain = 17,
    /// The server answers a holder's doubt about its keys, and tells it which were taken.
    KeyDoubts = 27,
}

/// The oldest release that can be a peer.
pub(crate) const OLDEST_PEER: &str = "0.11.0";
/// The highest extension of that release.
const LAST: u64 = 26;
/// Its extensions as a bit set, except for the optional one. This server requires them all, and has to advertise them, because that release
/// refuses it or falls back to older formats otherwise.
const REQUIRED: u64 = ((2 << LAST) - 2) & !(1 << Extension::Survey as u8);

/// The value of [`Extension::Forwarding`] on a forwarding connection.
const FOR_FORWARDING: &[u8] = &[1];

/// The extensions in a peer's Hello.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Extensions {
    /// A bit set of extension numbers. Numbers above 63 are skipped.
    bits: u64,
    /// The peer's roomcast version. Empty if it has not advertised one.
    pub(crate) version: String,
    /// Whether this is a forwarding connection rather than a link.
    pub(crate) is_for_forwarding: bool,
    pub(crate) domain: Option<Domain>,
}

/// The maximum number of extensions in a Hello.
const MAX_EXTENSIONS: usize = 256;
/// The maximum length of an extension's value, in bytes.
const MAX_EXTENSION_BYTES: usize = 1024;
/// The maximum length of the version string, in bytes.
const MAX_VERSION_BYTES: usize = 64;

impl Extensions {
    pub(crate) fn has(&self, extension: Extension) -> bool {
        self.bits & (1 << extension as u8) != 0
    }

    /// False for a release before [`OLDEST_PEER`].
    pub(crate) fn has_required(&self) -> bool {
        self.bits & REQUIRED == REQUIRED
    }
}

/// Encodes the extensions of this server.
pub(crate) fn encode(is_for_forwarding: bool, domain: Option<&Domain>) -> Vec<u8> {
    let mut out = Vec::new();
    let numbers = 1..=Extension::KeyDoubts as u64;
    for number in numbers.filter(|number| cfg!(feature = "status") || *number != Extension::Survey as u64) {
        let value = match number {
            _ if number == Extension::Version as u64 => env!("CARGO_PKG_VERSION").as_bytes(),
            _ if number == Extension::Forwarding as u64 && is_for_forwarding => FOR_FORWARDING,
            _ if number == Extension::FailureDomain as u64 => domain.map_or("", Domain::as_str).as_bytes(),
            _ => b"",
        };
        if let Ok(encoded) = bincode::encode_to_vec((number, value), BINCODE) {
            out.extend_from_slice(&encoded);
        }
    }
    out
}

/// Decodes a peer's extensions. Fails if one is truncated or exceeds a limit.
pub(crate) fn decode(mut bytes: &[u8]) -> Result<Extensions, FrameError> {
    let (mut extensions, mut count) = (Extensions::default(), 0);
    while !bytes.is_empty() {
        let ((number, value), used): ((u64, &[u8]), _) =
            bincode::borrow_decode_from_slice(bytes, BINCODE.with_limit::<{ 2 * MAX_EXTENSION_BYTES }>())
                .map_err(|_| FrameError::Payload("an extension is truncated or too long"))?;
        bytes = &bytes[used..];
        count += 1;
        super::limit("extensions", count, MAX_EXTENSIONS)?;
        super::limit("extension", value.len(), MAX_EXTENSION_BYTES)?;
        if number < u64::from(u64::BITS) {
            extensions.bits |= 1 << number;
        }
        if number == Extension::Forwarding as u64 {
            extensions.is_for_forwarding = value.starts_with(FOR_FORWARDING);
        }
        if number == Extension::FailureDomain as u64 && !value.is_empty() {
            let domain = std::str::from_utf8(value).ok().and_then(|name| Domain::new(name).ok());
            extensions.domain = Some(domain.ok_or(FrameError::Payload("an invalid failure domain"))?);
        }
        if number == Extension::Version as u64 {
            super::limit("version", value.len(), MAX_VERSION_BYTES)?;
            extensions.version = String::from_utf8_lossy(value).into_owned();
        }
    }
    Ok(extensions)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// The list of a release that has the extensions up to `last`.
    pub(crate) fn of_release(version: &str, last: u8) -> Vec<u8> {
        let entry = |number| {
            if number == 1 {
                [&[1, version.len() as u8], version.as_bytes()].concat()
            } else {
                vec![number, 0]
            }
        };
        (1..=last).flat_map(entry).collect()
    }

    #[test]
    fn each_extension_of_the_oldest_peer_is_required_except_for_surveys() {
        for missing in 2..=26 {
            let mut list = of_release("", 26);
            list.drain(2 * (missing - 1)..2 * missing);
            assert_eq!(
                decode(&list).unwrap().has_required(),
                missing == Extension::Survey as usize,
                "{missing}"
            );
        }
    }

    #[test]
    fn extensions_round_trip() {
        for is_for_forwarding in [false, true] {
            let extensions = decode(&encode(is_for_forwarding, None)).unwrap();
            assert!(extensions.has(Extension::Forwarding));
            assert_eq!(extensions.is_for_forwarding, is_for_forwarding);
        }
        let extensions = decode(&encode(false, None)).unwrap();
        assert!(extensions.has_required());
        assert_eq!(extensions.version, env!("CARGO_PKG_VERSION"));
        for domain in [None, Domain::new("node-1").ok()] {
            assert_eq!(decode(&encode(false, domain.as_ref())).unwrap().domain, domain);
        }
        assert_eq!(decode(b"").unwrap(), Extensions::default(), "a server that knows none");
    }

    #[test]
    fn unknown_extensions_are_skipped_and_broken_ones_are_errors() {
        let mut bytes = vec![60, 3, b'a', b'b', b'c', 251, 0, 1, 0];
        bytes.extend(encode(false, None));
        let extensions = decode(&bytes).unwrap();
        assert!(extensions.has(Extension::Version) && !extensions.version.is_empty());
        assert!(decode(&bytes[..4]).is_err(), "cut off");
        assert!(decode(&[5, 251, 1, 4]).is_err(), "longer than the bytes that are there");
        assert!(decode(&[17, 1, b'\n']).is_err(), "an invalid domain");
        let many = [5, 0].repeat(MAX_EXTENSIONS + 1);
        assert!(decode(&many).is_err() && decode(&many[2..]).is_ok());
        assert!(decode(&[&[1, 65][..], &[b'1'; 65]].concat()).is_err(), "a long version");
    }
}
