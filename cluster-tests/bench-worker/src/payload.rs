//! Generated JSON that differs from message to message, and costs one copy to make.

use std::sync::LazyLock;

/// The maximum message size, in bytes. A larger length is invalid.
pub(crate) const MAX: usize = 1 << 20;
/// The size of a record with its comma, in bytes.
const RECORD_BYTES: usize = 80;
/// A message begins at one of these records. The number is prime, so that consecutive messages use them all.
const STARTS: usize = 4093;
/// Enough records for the largest message from the last start.
const RECORDS: usize = STARTS + MAX / RECORD_BYTES;

static CORPUS: LazyLock<String> = LazyLock::new(|| (0..RECORDS as u64).map(record).collect());

fn record(number: u64) -> String {
    let random = (number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let state = ["idle", "typing", "away", "moving"][(random >> 62) as usize];
    let user = random >> 24;
    let price = (random % 1_000_000) as f64 / 100.0;
    let json = format!(r#"{{"id":{number},"user":"{user:x}","price":{price},"state":"{state}"}},"#);
    format!("{json:RECORD_BYTES$}")
}

/// Appends a JSON array of exactly this size. Below three bytes, it appends spaces.
pub(crate) fn write(number: u64, bytes: usize, to: &mut Vec<u8>) {
    let end = to.len() + bytes;
    if let Some(inside) = bytes.checked_sub("[0]".len()) {
        let start = (number % STARTS as u64) as usize * 97 % STARTS * RECORD_BYTES;
        to.push(b'[');
        to.extend_from_slice(&CORPUS.as_bytes()[start..][..inside / RECORD_BYTES * RECORD_BYTES]);
        to.extend_from_slice(b"0]");
    }
    to.resize(end, b' ');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_are_json_of_the_given_size_and_differ() {
        for bytes in [244, 4084, MAX] {
            let payloads = [0, 1, STARTS as u64 - 1].map(|number| {
                let mut payload = Vec::new();
                write(number, bytes, &mut payload);
                assert_eq!(payload.len(), bytes);
                serde_json::from_slice::<serde_json::Value>(&payload).unwrap()
            });
            assert!(payloads[0] != payloads[1] && payloads[1] != payloads[2]);
        }
    }
}
