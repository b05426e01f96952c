//! Keeps text that a client may have chosen, such as the name of a namespace or a room, within its line of a log or a terminal (pure).
//!
//! `tracing` quotes a field that is a string, but prints one with `%` as it is.

/// Escapes control characters, bidirectional marks and line separators.
pub(crate) fn escape(text: &str) -> String {
    let is_special = |c: char| {
        c.is_control()
            || matches!(c, '\u{61c}' | '\u{200e}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
    };
    text.chars().map(|c| if is_special(c) { format!("\\u{:04x}", u32::from(c)) } else { c.into() }).collect()
}
