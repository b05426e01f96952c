//! Limits for JSON that one language writes and another reads (pure). Nothing here recurses, so any depth is safe.

use serde::de::IgnoredAny;

/// The most levels of arrays and objects in a client's data, and in an argument or a response of a server event. Python's parser fails at
/// about 1,000 levels, and Node.js at a few thousand. The margin is for the recursive code of applications.
pub(crate) const MAX_DEPTH: usize = 256;

/// Whether a text has more than `limit` levels. It need not be valid JSON.
pub(crate) fn is_deeper(json: &[u8], limit: usize) -> bool {
    json.len() > limit && punctuation(json).any(|mark| mark.level > limit)
}

/// Whether opaque bytes are valid JSON with more than `limit` levels.
pub(crate) fn is_deeper_json(bytes: &[u8], limit: usize) -> bool {
    is_deeper(bytes, limit) && serde_json::from_slice::<IgnoredAny>(bytes).is_ok()
}

/// Whether an array has more than `limit` items, which is at least 1.
pub(crate) fn is_longer(array: &[u8], limit: usize) -> bool {
    let mut commas = punctuation(array).filter(|mark| mark.byte == b',' && mark.level == 1);
    array.len() > limit && commas.nth(limit - 1).is_some()
}

/// Replaces the arrays and objects below `limit` levels with `null`. The text must be valid JSON.
pub(crate) fn pruned(json: &[u8], limit: usize) -> Vec<u8> {
    let (mut kept, mut start) = (Vec::new(), 0);
    for Mark { index, byte, .. } in punctuation(json).filter(|mark| mark.level == limit + 1) {
        match byte {
            b'[' | b'{' => kept.extend(json[start..index].iter().chain(b"null")),
            b']' | b'}' => start = index + 1,
            _ => {}
        }
    }
    kept.extend(&json[start..]);
    kept
}

/// A bracket or a comma outside strings.
struct Mark {
    index: usize,
    byte: u8,
    /// The level of its array or object, from 1.
    level: usize,
}

fn punctuation(json: &[u8]) -> impl Iterator<Item = Mark> {
    let (mut depth, mut is_string, mut is_escaped) = (0_usize, false, false);
    json.iter().enumerate().filter_map(move |(index, &byte)| {
        if is_string {
            is_string = is_escaped || byte != b'"';
            is_escaped = !is_escaped && byte == b'\\';
            return None;
        }
        is_string = byte == b'"';
        depth += usize::from(matches!(byte, b'[' | b'{'));
        let level = depth;
        depth = depth.saturating_sub(usize::from(matches!(byte, b']' | b'}')));
        matches!(byte, b'[' | b'{' | b']' | b'}' | b',').then_some(Mark { index, byte, level })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_levels_beyond_the_limit_are_pruned() {
        for (json, expected) in [
            (r#"{"a":[1,2],"b":{}}"#, r#"{"a":[1,2],"b":{}}"#),
            (r#"{"a":[1,[2,[3]],{"b":"]"},4],"c":5}"#, r#"{"a":[1,null,null,4],"c":5}"#),
            (r#"["[[[","\"[[[","\\",[[]]]"#, r#"["[[[","\"[[[","\\",[null]]"#),
        ] {
            assert_eq!(str::from_utf8(&pruned(json.as_bytes(), 2)), Ok(expected));
            assert_eq!(is_deeper_json(json.as_bytes(), 2), json != expected);
        }
        assert!(is_deeper(b"[[[", 2) && !is_deeper_json(b"[[[", 2));
        assert!(is_deeper_json(("[".repeat(100_000) + &"]".repeat(100_000)).as_bytes(), MAX_DEPTH));
    }

    #[test]
    fn only_the_items_of_the_outer_array_count() {
        assert_eq!([2, 3].map(|limit| is_longer(br#"[[1,2],",",{"a":1,"b":2}]"#, limit)), [true, false]);
    }
}
