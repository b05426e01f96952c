//! Keeps secrets out of error messages that quote a setting, because operators put secrets into the wrong variables (pure).

use std::ops::Range;

const HIDDEN: &str = "[hidden, because it looks like a secret]";
/// A token of 128 bits has this many hexadecimal digits.
const MIN_CHARS: usize = 32;

/// Replaces PEM blocks, the credentials in URLs, and long runs of hexadecimal or base64 digits.
#[cfg_attr(not(feature = "bridge"), expect(unreachable_pub, reason = "the bridge exports it"))]
pub fn redact(text: impl ToString) -> String {
    let mut text = text.to_string();
    for find in [pem_block, credentials, digits] {
        let mut from = 0;
        while let Some(Range { start, end }) = find(&text[from..]) {
            text.replace_range(from + start..from + end, HIDDEN);
            from += start + HIDDEN.len();
        }
    }
    text
}

fn pem_block(text: &str) -> Option<Range<usize>> {
    let start = text.find("-----BEGIN")?;
    let (_, label) = text[start..].split_once("-----END")?;
    Some(start..text.len() - label.split_once("-----").map_or(label, |(_, rest)| rest).len())
}

fn credentials(text: &str) -> Option<Range<usize>> {
    text.match_indices("://").find_map(|(at, separator)| {
        let start = at + separator.len();
        Some(start..start + text[start..].split(char::is_whitespace).next()?.rfind('@')?)
    })
}

fn digits(text: &str) -> Option<Range<usize>> {
    let is_long = |run: &&str| run.len() >= MIN_CHARS;
    // Paths and names have few capitals, and four in ten of random base64 digits are.
    let is_mixed = |run: &&str| {
        [char::is_uppercase, char::is_lowercase].iter().all(|case| run.matches(case).count() >= run.len() / 6)
    };
    let mut base64 = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '+' && c != '/').filter(is_long);
    let hexadecimal = text.split(|c: char| !c.is_ascii_hexdigit()).find(is_long);
    let range = |run: &str| {
        let start = run.as_ptr().addr() - text.as_ptr().addr();
        start..start + run.len()
    };
    base64.find(is_mixed).into_iter().chain(hexadecimal).map(range).min_by_key(|range| range.start)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_hidden_and_ordinary_settings_are_not() {
        let secret = "5f".repeat(16);
        assert_eq!(redact(format!("é {secret},{secret}.")), format!("é {HIDDEN},{HIDDEN}."));
        assert_eq!(redact("redis://:p@ss@cache:6379 a@b"), format!("redis://{HIDDEN}@cache:6379 a@b"));
        assert_eq!(redact("<-----BEGIN KEY-----\nab\n-----END KEY----->"), format!("<{HIDDEN}>"));
        for text in [
            "/Users/ann/Library/Application/Certificates/chat2/tls.key",
            "invalid ROOMCAST_MISSED_MEMORY_BYTES=\"much\"",
            "http://chat-7d4b9c8f65-x2x4k.chat-peers.production.svc.cluster.local:9001",
        ] {
            assert_eq!(redact(text), text);
        }
    }
}
