//! The shared cluster secret, the keys derived from it, and the cluster name. Errors and `Debug` output never reveal the secret.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use rcgen::{KeyPair, PKCS_ED25519};
use ring::rand::{SecureRandom, SystemRandom};
use ring::{hkdf, hmac};
use rustls::pki_types::PrivatePkcs8KeyDer;

use crate::base::parse::plain;
use crate::base::redact::redact;
use crate::base::variables::{UNEXPANDED, references};

/// The secret that all servers of a cluster share. Anyone who has it can join the cluster, so treat it like a private key.
///
/// It is [`MIN_LEN`](Self::MIN_LEN) to [`MAX_LEN`](Self::MAX_LEN) bytes long. Its text form is hexadecimal, two digits per byte, which
/// needs no quoting in shells, YAML or environment variables. `openssl rand -hex 32` prints a new one. Whitespace, quotes, a byte-order
/// mark and `0x` are ignored, and Windows PowerShell's UTF-16 is accepted. `Debug` does not show the secret.
#[derive(Clone)]
pub struct ClusterSecret(Vec<u8>);

impl ClusterSecret {
    /// The minimum length in bytes. It matches the strength of the derived keys.
    pub const MIN_LEN: usize = 32;
    /// The maximum length in bytes. A longer secret adds no strength.
    pub const MAX_LEN: usize = 1024;

    /// Generates a secret of [`ClusterSecret::MIN_LEN`] bytes from the operating system's random number generator.
    ///
    /// # Errors
    /// [`SecretError::Random`] if the random number generator fails.
    pub fn generate() -> Result<Self, SecretError> {
        let mut secret = Self(vec![0; Self::MIN_LEN]);
        SystemRandom::new().fill(&mut secret.0).map_err(|_| SecretError::Random)?;
        Ok(secret)
    }

    /// Reads the text form from an environment variable.
    ///
    /// # Errors
    /// [`SecretError::NotSet`] if the variable is missing or empty, otherwise as [`ClusterSecret::parse`].
    pub fn from_env(name: &str) -> Result<Self, SecretError> {
        let text = std::env::var_os(name).unwrap_or_default();
        match plain(&text.to_string_lossy()) {
            "" => Err(SecretError::NotSet { name: redact(name) }),
            text => Self::parse_from(text, format!("environment variable {name}")),
        }
    }

    /// Reads the text form from a file.
    ///
    /// # Errors
    /// [`SecretError::Unreadable`] if the file cannot be read, otherwise as [`ClusterSecret::parse`].
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self, SecretError> {
        let path = path.as_ref();
        let shown = || match path.to_str() {
            // The path may be the secret itself, set in the wrong variable. It must not reach the log.
            Some(text) if Self::parse(text).is_ok() => {
                "the secret itself, which belongs in ROOMCAST_SECRET".into()
            }
            Some(text) => redact(text).into(),
            None => path.into(),
        };
        let unreadable = |source| SecretError::Unreadable { path: shown(), source };
        let text = std::fs::read(path).map_err(unreadable)?;
        Self::parse_from(&String::from_utf8_lossy(&text), format!("file {}", path.display()))
    }

    /// Parses the text form.
    ///
    /// # Errors
    /// [`SecretError::Unusable`] if the text is not hexadecimal, too short or too long.
    pub fn parse(text: &str) -> Result<Self, SecretError> {
        Self::parse_from(text, "the given text".into())
    }

    /// Creates a secret from raw bytes.
    ///
    /// # Errors
    /// [`SecretError::Unusable`] if there are too few or too many bytes.
    pub fn from_bytes(bytes: impl Into<Vec<u8>>) -> Result<Self, SecretError> {
        let bytes = bytes.into();
        if (Self::MIN_LEN..=Self::MAX_LEN).contains(&bytes.len()) {
            return Ok(Self(bytes));
        }
        Err(SecretError::Unusable { origin: format!("{} bytes were given", bytes.len()) })
    }

    /// The text form: two lower-case hexadecimal digits for each byte. It is as secret as the secret itself.
    pub fn to_text(&self) -> String {
        self.0.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// As [`ClusterSecret::parse`]. `origin` names the source of the text in errors.
    pub(crate) fn parse_from(text: &str, origin: String) -> Result<Self, SecretError> {
        let problem = match <[Self; 1]>::try_from(Self::parse_all(text, &origin)?) {
            Ok([secret]) => return Ok(secret),
            Err(secrets) if secrets.is_empty() => "0 digits".to_owned(),
            Err(secrets) => format!("{} secrets", secrets.len()),
        };
        Err(SecretError::Unusable { origin: format!("{origin} has {problem}") })
    }

    /// Parses a list of secrets separated by commas, semicolons or whitespace. A single secret may be wrapped across lines: words are
    /// concatenated if all of them are too short to be a secret. A word that begins with `#` begins a comment, up to the end of its line.
    #[doc(hidden)]
    pub fn parse_all(text: &str, origin: &str) -> Result<Vec<Self>, SecretError> {
        // UTF-16 read as UTF-8 has a zero byte beside each digit, and two replacement characters for its byte-order mark.
        let text = text.replace('\0', "");
        let is_separator = |c: char| c.is_whitespace() || matches!(c, '"' | '\'' | '\u{feff}' | '\u{fffd}');
        // Each character keeps its position, for the error.
        let (mut is_comment, mut previous) = (false, '\n');
        let blank_comment = |c: char| {
            is_comment = c != '\n' && (is_comment || (c == '#' && is_separator(previous)));
            previous = c;
            if is_comment { ' ' } else { c }
        };
        let text: String = text.chars().map(blank_comment).collect();
        if references(&text).next().is_some() {
            return Err(SecretError::Unusable { origin: format!("{origin} has {UNEXPANDED}") });
        }
        let is_wrong = |c: char| !c.is_ascii_hexdigit() && !is_separator(c) && !matches!(c, ',' | ';');
        if let Some(before) = text.replace("0x", "00").replace("0X", "00").chars().position(is_wrong) {
            let (position, length) = (before + 1, text.chars().count());
            let origin =
                format!("{origin} has a non-hexadecimal character at position {position} of {length}");
            return Err(SecretError::Unusable { origin });
        }
        let mut secrets = Vec::new();
        for part in text.split([',', ';']) {
            let words =
                part.split(is_separator).map(|word| word.trim_start_matches("0x").trim_start_matches("0X"));
            let mut words: Vec<String> = words.map(str::to_owned).collect();
            if words.iter().all(|word| word.len() < 2 * Self::MIN_LEN) {
                words = vec![words.concat()];
            }
            for digits in words.iter().filter(|word| !word.is_empty()) {
                secrets.push(Self::from_digits(digits, origin)?);
            }
        }
        Ok(secrets)
    }

    fn from_digits(text: &str, origin: &str) -> Result<Self, SecretError> {
        let digits: Vec<Option<u32>> = text.chars().map(|digit| digit.to_digit(16)).collect();
        let bytes = digits.chunks(2).map(|pair| Some((pair[0]? << 4 | (*pair.get(1)?)?) as u8));
        if let Some(secret) =
            bytes.collect::<Option<Vec<u8>>>().and_then(|bytes| Self::from_bytes(bytes).ok())
        {
            return Ok(secret);
        }
        let problem = match digits.iter().position(Option::is_none) {
            Some(before) => {
                format!("a non-hexadecimal character at position {} of {}", before + 1, digits.len())
            }
            None => format!("{} digits", digits.len()),
        };
        Err(SecretError::Unusable { origin: format!("{origin} has {problem}") })
    }

    /// The HMAC key for session id checksums.
    pub(crate) fn session_key(&self) -> anyhow::Result<hmac::Key> {
        hkdf::Salt::new(hkdf::HKDF_SHA256, CA_SALT)
            .extract(&self.0)
            .expand(&[SESSION_INFO], hmac::HMAC_SHA256)
            .map(hmac::Key::from)
            .map_err(|_| anyhow::anyhow!("the session id key cannot be derived from the secret"))
    }

    /// The key of the certificate authority: an Ed25519 key (RFC 8032) whose seed is the HKDF-SHA256 of the secret (RFC 5869).
    /// Every server derives the same key. The versions in salt and info change with any part of this derivation.
    pub(super) fn ca_key(&self) -> anyhow::Result<KeyPair> {
        let mut pkcs8 = [0; PKCS8_ED25519.len() + SEED_LEN];
        let (prefix, seed) = pkcs8.split_at_mut(PKCS8_ED25519.len());
        prefix.copy_from_slice(PKCS8_ED25519);
        hkdf::Salt::new(hkdf::HKDF_SHA256, CA_SALT)
            .extract(&self.0)
            .expand(&[CA_INFO], hkdf::HKDF_SHA256)
            .and_then(|key| key.fill(seed))
            .map_err(|_| {
                anyhow::anyhow!("the certificate authority key cannot be derived from the secret")
            })?;
        Ok(KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(&pkcs8[..]), &PKCS_ED25519)?)
    }
}

impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterSecret(hidden)")
    }
}

/// Why no usable secret is available. The message never shows any part of the secret.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SecretError {
    /// The environment variable is missing or empty. The server does not start.
    #[error(
        "the cluster secret is not set: set {name} to the output of `openssl rand -hex 32`, the same on every server"
    )]
    NotSet {
        /// The variable.
        name: String,
    },
    /// The file cannot be read. The server does not start.
    #[error("the cluster secret cannot be read from {}: {source}; put the output of `openssl rand -hex 32` there", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The secret is not hexadecimal, too short to be safe, or too long. The server does not start.
    #[error(
        "unusable cluster secret: {origin}; expected {} to {} hexadecimal digits, two for each byte, as \
         `openssl rand -hex 32` prints them",
        2 * ClusterSecret::MIN_LEN,
        2 * ClusterSecret::MAX_LEN
    )]
    Unusable {
        /// Where the secret came from, and what is wrong with it.
        origin: String,
    },
    /// The operating system's random number generator failed. No secret was generated.
    #[error("cannot generate a secret: the operating system's random number generator failed")]
    Random,
}

/// The cluster name, which is the same on every server. A server with a different name is rejected, even if it has the right secret.
///
/// It consists of 1 to 63 of `a-z`, `0-9` and `-`, without a leading or trailing `-`, because it is a label of the DNS name in the
/// certificates. It is case-insensitive, as in DNS, and stored in lower case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClusterName(String);

impl ClusterName {
    pub(crate) fn new(given: &str) -> anyhow::Result<Self> {
        let name = plain(given).to_ascii_lowercase();
        let is_allowed = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
        let edge = name.starts_with('-') || name.ends_with('-');
        anyhow::ensure!(
            (1..=63).contains(&name.len()) && !edge && name.bytes().all(is_allowed),
            "invalid cluster name {:?}: expected 1 to 63 of a-z, 0-9 and '-', not '-' at the ends, like \"chat-prod\"",
            given.chars().take(80).collect::<String>()
        );
        Ok(Self(name))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    /// The name in the certificates of this cluster, `node.<cluster>.roomcast`. Servers dial with this name.
    pub(crate) fn server_name(&self) -> String {
        format!("node.{}.roomcast", self.0)
    }

    /// The inverse of [`server_name`](Self::server_name).
    pub(super) fn of_server_name(text: &str) -> Option<Self> {
        Self::new(text.strip_prefix("node.")?.strip_suffix(".roomcast")?).ok()
    }
}

impl fmt::Display for ClusterName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

const CA_SALT: &[u8] = b"roomcast cluster secret v1";
const CA_INFO: &[u8] = b"roomcast cluster ca ed25519 v1";
const SESSION_INFO: &[u8] = b"roomcast session ids v1";
const SEED_LEN: usize = 32;
/// The bytes before the seed in the PKCS#8 v1 form of an Ed25519 key (RFC 8410, section 7).
const PKCS8_ED25519: &[u8; 16] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

#[cfg(test)]
mod tests {
    use rcgen::PublicKeyData;

    use super::*;

    #[test]
    fn text_and_bytes_round_trip() {
        let secret = ClusterSecret::generate().unwrap();
        let text = secret.to_text();
        assert_eq!(text.len(), 64);
        assert_eq!(ClusterSecret::parse(&format!(" {}\n", text.to_uppercase())).unwrap().0, secret.0);
        assert_ne!(ClusterSecret::generate().unwrap().0, secret.0);
        assert_eq!(ClusterSecret::from_bytes([0xa5; 33]).unwrap().to_text(), "a5".repeat(33));
    }

    #[test]
    fn secrets_accept_prefixes_quotes_and_line_breaks() {
        let digits = "5f".repeat(32);
        let (first, second) = digits.split_at(30);
        for text in [
            format!("0x{}", digits.to_uppercase()),
            format!("0X{digits},"),
            format!("{digits}   # the same on all servers, since 2027"),
            format!("\u{feff}# production\r\n{digits}\r\n"),
            format!("{first}\r\n{second}\n"),
            format!("\"{first} {second}\""),
        ] {
            assert_eq!(ClusterSecret::parse(&text).unwrap().0, [0x5f; 32], "{text:?}");
        }
        for separator in [",", "; ", "\n", "\", \""] {
            let text = format!("\"{digits}{separator}{digits}\"\n");
            assert_eq!(ClusterSecret::parse_all(&text, "it").unwrap().len(), 2, "{text:?}");
        }
    }

    #[test]
    fn debug_shows_nothing() {
        assert_eq!(format!("{:?}", ClusterSecret::from_bytes([7; 32]).unwrap()), "ClusterSecret(hidden)");
    }

    #[test]
    fn bad_secrets_say_what_to_do() {
        for (text, problem) in [
            ("abcd", "4 digits"),
            (&"a".repeat(65), "65 digits"),
            (&"ab".repeat(1025), "2050 digits"),
            (&format!("\"{}", "Zm9v".repeat(16)), "a non-hexadecimal character at position 2 of 65"),
            (&format!("{} production", "5f".repeat(32)), "a non-hexadecimal character at position 66 of 75"),
            (&"5f:5f".repeat(16), "a non-hexadecimal character at position 3 of 80"),
            ("\"\"", "0 digits"),
            // These are not lines of one wrapped secret, because a line is long enough to be a secret by itself.
            (&format!("{0} {0}", "5f".repeat(32)), "2 secrets"),
            (&format!("{} 5f", "5f".repeat(32)), "2 digits"),
        ] {
            assert_eq!(
                ClusterSecret::parse(text).unwrap_err().to_string(),
                format!(
                    "unusable cluster secret: the given text has {problem}; expected 64 to 2048 hexadecimal digits, two for \
                     each byte, as `openssl rand -hex 32` prints them"
                )
            );
        }
        assert!(ClusterSecret::from_bytes([0; 1024]).is_ok());
        let error = ClusterSecret::from_bytes([0; 1025]).unwrap_err().to_string();
        assert!(error.contains("1025 bytes were given"), "{error}");
    }

    #[test]
    fn environment_errors_name_the_variable() {
        let error = ClusterSecret::from_env("ROOMCAST_TEST_NOT_SET").unwrap_err().to_string();
        assert_eq!(
            error,
            "the cluster secret is not set: set ROOMCAST_TEST_NOT_SET to the output of `openssl rand -hex 32`, \
             the same on every server"
        );
        // Any variable that exists, because changing the environment of a running process is not safe.
        let error = ClusterSecret::from_env("PATH").unwrap_err().to_string();
        assert!(error.contains("environment variable PATH"), "{error}");
    }

    #[test]
    fn secret_files_are_read_in_common_encodings() {
        let error = ClusterSecret::from_file("0f".repeat(32)).unwrap_err().to_string();
        assert!(!error.contains("0f0f") && error.contains("belongs in ROOMCAST_SECRET"), "{error}");
        let dir = super::super::tests::TempDir::new("secret");
        let path = dir.path("secret");
        std::fs::write(&path, format!("  {}\r\n", "0f".repeat(32))).unwrap();
        assert_eq!(ClusterSecret::from_file(&path).unwrap().0, [15; 32]);
        // Formats written by shells, editors and Windows.
        let digits = "0f".repeat(32);
        let utf_16 =
            |text: &str, to_bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(to_bytes).collect();
        for text in [
            format!("\u{feff}{digits}\r\n").into_bytes(),
            format!("\"{digits}\" \t\n").into_bytes(),
            format!("'{digits}'").into_bytes(),
            utf_16(&format!("\u{feff}{digits}\r\n"), u16::to_le_bytes),
            utf_16(&format!("\u{feff}\"{digits}\"\r\n"), u16::to_be_bytes),
            utf_16(&format!("{digits}\r\n"), u16::to_le_bytes),
            utf_16(&format!("{digits}\r\n"), u16::to_be_bytes),
            // `$(cat secret)` drops the zero bytes.
            [b"\xff\xfe", digits.as_bytes(), b"\r"].concat(),
        ] {
            std::fs::write(&path, &text).unwrap();
            assert_eq!(ClusterSecret::from_file(&path).unwrap().0, [15; 32], "{text:?}");
        }
        std::fs::write(&path, "0f".repeat(1_000_000)).unwrap();
        assert!(matches!(ClusterSecret::from_file(&path), Err(SecretError::Unusable { .. })));
        let error = ClusterSecret::from_file(dir.path("none")).unwrap_err().to_string();
        assert!(error.contains("none") && error.contains("openssl rand"), "{error}");
    }

    /// Servers of different versions must derive the same key, or a rolling update splits the cluster.
    #[test]
    fn the_derived_key_never_changes() {
        let key = ClusterSecret::from_bytes([7; 32]).unwrap().ca_key().unwrap();
        let hex = ClusterSecret(key.der_bytes().to_vec()).to_text();
        assert_eq!(hex, "dfb6556e998b02b7d88810541acefa93d499b9dafa128dd378033be541703b9b");
    }

    #[test]
    fn cluster_names_are_dns_labels() {
        for name in ["a", "chat-prod", "0", &"x".repeat(63)] {
            assert!(ClusterName::new(name).is_ok(), "{name}");
        }
        for name in ["", "a.b", "a_b", "-a", "a-", "\u{e9}", &"x".repeat(64)] {
            assert!(ClusterName::new(name).is_err(), "{name}");
        }
        for name in ["chat", "Chat", "\"CHAT\"\n"] {
            assert_eq!(ClusterName::new(name).unwrap().server_name(), "node.chat.roomcast");
        }
    }
}
