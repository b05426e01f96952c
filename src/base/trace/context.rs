//! The trace context of an emit, in the format of W3C Trace Context, level 1: <https://www.w3.org/TR/trace-context-1/>.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The `sampled` trace flag.
const SAMPLED: u8 = 0x01;

/// Identifies a trace and a span in it. Can be parsed from and formatted as a `traceparent`:
///
/// ```
/// use roomcast::trace::TraceContext;
///
/// let context: TraceContext = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".parse()?;
/// assert!(context.is_sampled());
/// assert_eq!(context.to_string(), "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01");
/// # Ok::<(), roomcast::trace::TraceError>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TraceContext {
    trace_id: [u8; 16],
    span_id: [u8; 8],
    flags: u8,
}

/// Why a trace context is invalid. Nothing is traced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TraceError {
    /// The text is not `version-trace-span-flags` in lower-case hexadecimal digits. Nothing is traced.
    #[error(
        "invalid traceparent: expected 00-, 32 digits, -, 16 digits, -, 2 digits, in lower-case hexadecimal"
    )]
    Form,
    /// The trace id or the span id is zero. Nothing is traced.
    #[error("invalid traceparent: the trace id or the span id is all zeros")]
    Zero,
}

impl TraceContext {
    /// Creates a context from a trace id, a span id and the trace flags (`0x01`: sampled).
    ///
    /// # Errors
    /// [`TraceError::Zero`] if one of the ids is zero.
    pub fn new(trace_id: [u8; 16], span_id: [u8; 8], flags: u8) -> Result<Self, TraceError> {
        let context = Self { trace_id, span_id, flags };
        if context.is_valid() { Ok(context) } else { Err(TraceError::Zero) }
    }

    /// The trace id.
    pub fn trace_id(&self) -> [u8; 16] {
        self.trace_id
    }

    /// The span id.
    pub fn span_id(&self) -> [u8; 8] {
        self.span_id
    }

    /// The trace flags.
    pub fn flags(&self) -> u8 {
        self.flags
    }

    /// Whether the trace is recorded. Only sampled contexts are propagated to other servers.
    pub fn is_sampled(&self) -> bool {
        self.flags & SAMPLED != 0
    }

    /// Whether both ids are nonzero. A context received from a peer must be checked with this.
    pub(crate) fn is_valid(&self) -> bool {
        self.trace_id != [0; 16] && self.span_id != [0; 8]
    }
}

impl fmt::Display for TraceContext {
    /// Formats a version 00 `traceparent`, with the only flag that this version defines.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (trace, span) = (u128::from_be_bytes(self.trace_id), u64::from_be_bytes(self.span_id));
        write!(f, "00-{trace:032x}-{span:016x}-{:02x}", self.flags & SAMPLED)
    }
}

impl FromStr for TraceContext {
    type Err = TraceError;

    /// Parses a version 00 `traceparent`, or the known prefix of a later version.
    fn from_str(text: &str) -> Result<Self, TraceError> {
        let mut parts = text.split('-');
        let mut number = |digits: usize| {
            let is_hex = |part: &&str| part.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
            let part = parts.next().filter(|part| part.len() == digits).filter(is_hex);
            u128::from_str_radix(part.ok_or(TraceError::Form)?, 16).map_err(|_| TraceError::Form)
        };
        let (version, trace, span, flags) = (number(2)?, number(32)?, number(16)?, number(2)?);
        // Later versions may append parts.
        if version == 0xff || (version == 0 && parts.next().is_some()) {
            return Err(TraceError::Form);
        }
        Self::new(trace.to_be_bytes(), (span as u64).to_be_bytes(), flags as u8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::cases;

    const TEXT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    #[test]
    fn a_traceparent_is_read_and_written() {
        let context: TraceContext = TEXT.parse().unwrap();
        assert_eq!((context.to_string(), context.is_sampled(), context.flags()), (TEXT.into(), true, 1));
        assert_eq!((context.trace_id()[0], context.span_id()[7]), (0x0a, 0x31));
        let unsampled = TEXT.replace("-01", "-00").parse::<TraceContext>().unwrap();
        assert!(!unsampled.is_sampled());
        // Flags and fields of later versions are not propagated in the text form.
        for later in
            ["cc-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-03", &format!("cc{}-more", &TEXT[2..])]
        {
            assert_eq!(later.parse::<TraceContext>().unwrap().to_string(), TEXT);
        }
    }

    #[test]
    fn an_invalid_traceparent_is_rejected() {
        let (short, long, joined) = (&TEXT[..54], format!("{TEXT}-x"), format!("cc{}x", &TEXT[2..]));
        let upper = TEXT.to_uppercase();
        for text in
            ["", "00", short, &long, &joined, &upper, &TEXT.replace("00-", "ff-"), &TEXT.replace('-', "_")]
        {
            assert_eq!(text.parse::<TraceContext>(), Err(TraceError::Form), "{text}");
        }
        let no_span = format!("{}-{}-01", &TEXT[..35], "0".repeat(16));
        let no_trace = format!("00-{}-{}", "0".repeat(32), &TEXT[36..]);
        for text in [no_span, no_trace] {
            assert_eq!(text.parse::<TraceContext>(), Err(TraceError::Zero), "{text}");
        }
    }

    #[test]
    fn arbitrary_text_is_parsed_or_rejected() {
        cases(256, |random| {
            let (version, trace, span, flags): (u8, u128, u64, u8) = random.arbitrary()?;
            let good = format!("{version:02x}-{trace:032x}-{span:016x}-{flags:02x}");
            let (mut text, longest) = match random.int_in_range(0..=3)? {
                0 => (good, 0),
                1 => (good + "-", 9),
                _ => (String::new(), 60),
            };
            for _ in 0..random.int_in_range(0..=longest)? {
                text.push(random.arbitrary()?);
            }
            if let Ok(context) = text.parse::<TraceContext>() {
                let again: TraceContext = context.to_string().parse().unwrap();
                assert_eq!((again.trace_id(), again.span_id()), (context.trace_id(), context.span_id()));
            }
            Ok(())
        });
    }
}
