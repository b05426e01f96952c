//! Encodes and decodes the Socket.IO packets of one connection (pure).

use std::collections::HashMap;

use bytes::Bytes;
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio_tungstenite::tungstenite::Message;

use super::binary::{attach, detach};

/// An outgoing packet, with its arguments.
pub(super) enum Out {
    Event(Vec<Value>),
    /// An event that expects an acknowledgement.
    EventWithAck(Vec<Value>, oneshot::Sender<Value>),
    /// The acknowledgement of the event with this number.
    Ack(u64, Vec<Value>),
}

/// An incoming packet on which the client has to act.
pub(super) enum In {
    /// Engine.IO's open packet, with the server's settings.
    Open(Value),
    Ping,
    /// The Engine.IO session has ended.
    Close,
    Connected {
        id: String,
    },
    Refused(Value),
    Disconnected,
    /// `parts` begins with the event's name.
    Event {
        parts: Vec<Value>,
        ack: Option<u64>,
    },
}

/// It is dropped with the connection, which fails all pending acknowledgements.
pub(super) struct Codec {
    /// The namespace prefix of packets; empty for `/`.
    namespace: String,
    pending_acks: HashMap<u64, oneshot::Sender<Value>>,
    last_ack_id: u64,
    /// A binary packet in the form of its text counterpart, and its number of attachments.
    incomplete: Option<(String, usize)>,
    attachments: Vec<Bytes>,
}

impl Codec {
    pub(super) fn new(namespace: &str) -> Self {
        let namespace = if namespace == "/" { String::new() } else { format!("{namespace},") };
        Self {
            namespace,
            pending_acks: HashMap::new(),
            last_ack_id: 0,
            incomplete: None,
            attachments: Vec::new(),
        }
    }

    pub(super) fn connect(&self, auth: &Value) -> Message {
        let auth = if auth.is_null() { String::new() } else { auth.to_string() };
        Message::text(format!("40{}{auth}", self.namespace))
    }

    pub(super) fn write(&mut self, out: Out) -> Vec<Message> {
        let (kind, number, mut parts) = match out {
            Out::Event(parts) => (2, String::new(), parts),
            Out::EventWithAck(parts, ack) => {
                self.last_ack_id += 1;
                self.pending_acks.insert(self.last_ack_id, ack);
                (2, self.last_ack_id.to_string(), parts)
            }
            Out::Ack(number, parts) => (3, number.to_string(), parts),
        };
        let mut attachments = Vec::new();
        parts.iter_mut().for_each(|part| detach(part, &mut attachments));
        // The binary form of a packet type is higher by 3.
        let kind = if attachments.is_empty() {
            kind.to_string()
        } else {
            format!("{}{}-", kind + 3, attachments.len())
        };
        let packet = Message::text(format!("4{kind}{}{number}{}", self.namespace, json!(parts)));
        std::iter::once(packet).chain(attachments.into_iter().map(Message::Binary)).collect()
    }

    pub(super) fn read(&mut self, message: Message) -> Option<In> {
        match message {
            Message::Text(packet) => self.read_text(&packet, &[]),
            Message::Binary(bytes) if self.incomplete.is_some() => {
                self.attachments.push(bytes);
                let (packet, _) = self.incomplete.take_if(|(_, count)| *count == self.attachments.len())?;
                let attachments = std::mem::take(&mut self.attachments);
                self.read_text(&packet, &attachments)
            }
            _ => None,
        }
    }

    fn read_text(&mut self, packet: &str, attachments: &[Bytes]) -> Option<In> {
        // Engine.IO packet types: 0 is open, 1 is close, 2 is ping, and 4 is a Socket.IO packet, whose own type follows.
        let (kind, rest) = packet.split_at_checked(if packet.starts_with('4') { 2 } else { 1 })?;
        if let "45" | "46" = kind {
            let (count, rest) = rest.split_once('-')?;
            self.incomplete =
                Some((format!("{}{rest}", if kind == "45" { "42" } else { "43" }), count.parse().ok()?));
            return None;
        }
        let rest = rest.strip_prefix(&*self.namespace).unwrap_or(rest);
        let digits = rest.find(|character: char| !character.is_ascii_digit()).unwrap_or(rest.len());
        let (number, json) = rest.split_at(digits);
        let (number, mut data) = (number.parse().ok(), serde_json::from_str(json).unwrap_or(Value::Null));
        attach(&mut data, attachments);
        match (kind, data) {
            ("0", settings) => Some(In::Open(settings)),
            ("1", _) => Some(In::Close),
            ("2", _) => Some(In::Ping),
            ("40", data) => Some(In::Connected { id: data["sid"].as_str().unwrap_or_default().to_owned() }),
            ("41", _) => Some(In::Disconnected),
            ("42", Value::Array(parts)) if parts.first().is_some_and(Value::is_string) => {
                Some(In::Event { parts, ack: number })
            }
            ("43", Value::Array(parts)) => {
                // The receiver is gone if the future was dropped.
                let _ = self.pending_acks.remove(&number?)?.send(unwrap_single(parts));
                None
            }
            ("44", reason) => Some(In::Refused(reason)),
            _ => None,
        }
    }
}

/// Unwraps a single argument; any other count stays an array.
pub(super) fn unwrap_single(mut parts: Vec<Value>) -> Value {
    if parts.len() == 1 { parts.remove(0) } else { Value::Array(parts) }
}
