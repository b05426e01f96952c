//! Binary data in payloads, which Socket.IO sends as attachments behind its packet.

use bytes::Bytes;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

/// Binary data anywhere in the payload of an event or acknowledgement, like a `Buffer` in Node.js.
pub struct Binary<T>(pub T);

/// The JSON key that marks serialized [`Binary`] until it is sent.
const KEY: &str = "$roomcast_testing::Binary";

impl<T: AsRef<[u8]>> Serialize for Binary<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map([(KEY, self.0.as_ref())])
    }
}

/// Replaces each [`Binary`] with a placeholder, and appends its bytes to `attachments`.
pub(super) fn detach(value: &mut Value, attachments: &mut Vec<Bytes>) {
    if let Some(Ok(bytes)) = value.get_mut(KEY).map(|bytes| serde_json::from_value::<Vec<u8>>(bytes.take())) {
        *value = json!({ "_placeholder": true, "num": attachments.len() });
        attachments.push(bytes.into());
    } else {
        children(value).into_iter().for_each(|child| detach(child, attachments));
    }
}

/// Replaces each placeholder with an array of its bytes.
pub(super) fn attach(value: &mut Value, attachments: &[Bytes]) {
    let number = value["num"].as_u64().filter(|_| value["_placeholder"] == true);
    if let Some(bytes) = number.and_then(|number| attachments.get(number as usize)) {
        *value = json!(bytes[..]);
    } else {
        children(value).into_iter().for_each(|child| attach(child, attachments));
    }
}

fn children(value: &mut Value) -> Vec<&mut Value> {
    match value {
        Value::Array(items) => items.iter_mut().collect(),
        Value::Object(fields) => fields.values_mut().collect(),
        _ => Vec::new(),
    }
}
