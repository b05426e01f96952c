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

/// `user:password@` with or without a scheme, or the parameter `password`.
fn credentials(text: &str) -> Option<Range<usize>> {
    let found = text.split_whitespace().find_map(|word| {
        let user =
            word.rsplit_once('@').and_then(|(user, _)| user.split_once("://").or(user.split_once(':')));
        Some(user.or(word.split_once("password="))?.1)
    });
    Some(range_in(text, found?))
}

fn digits(text: &str) -> Option<Range<usize>> {
    let is_long = |run: &&str| run.len() >= MIN_CHARS;
    let is_path = |run: &&str| run.starts_with('/') && run.matches('/').count() > 3;
    // Names have few capitals, and four in ten of random base64 digits are.
    let is_mixed = |run: &&str| {
        [char::is_uppercase, char::is_lowercase].iter().all(|case| run.matches(case).count() >= run.len() / 6)
    };
    let base64 = text.split(|c: char| !c.is_ascii_alphanumeric() && !"+/-_".contains(c));
    let base64 = base64.filter(is_long).filter(is_mixed).find(|run| !is_path(run));
    let hexadecimal = text.split(|c: char| !c.is_ascii_hexdigit() && c != '-').find(is_long);
    base64.into_iter().chain(hexadecimal).map(|run| range_in(text, run)).min_by_key(|range| range.start)
}

fn range_in(text: &str, part: &str) -> Range<usize> {
    let start = part.as_ptr().addr() - text.as_ptr().addr();
    start..start + part.len()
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
        assert_eq!(
            redact(":pw@a:1 redis://a?password=pw"),
            format!(":{HIDDEN}@a:1 redis://a?password={HIDDEN}")
        );
        for token in ["3f2a9c41-7b1e-4c55-9d0a-1b2c3d4e5f60", "Htq0Zx3k9L-w7RfYb2NcVd8_PsJe1UoAg5TmXi4hKzW"] {
            assert_eq!(redact(token), HIDDEN);
        }
        for text in [
            "/Users/Me/Projects/MyChatApp/Config/TLS/server.key",
            "invalid ROOMCAST_MISSED_MEMORY_BYTES=\"much\"",
            "http://chat-7d4b9c8f65-x2x4k.chat-peers.production.svc.cluster.local:9001",
        ] {
            assert_eq!(redact(text), text);
        }
    }
}
