//! Commands from external publishers. `POST /emit`, the Redis port and the command line share this representation and its execution.

mod event;
pub(super) mod from_json;
mod lane;
pub(super) mod msgpack;
mod to_json;

use std::time::Duration;

use bytes::Bytes;
use ring::hmac;
use tokio::time::timeout;

pub(crate) use self::event::Event;
pub(super) use self::lane::Lane;
use crate::adapters::native::{EmitError, Namespace};
use crate::engine::router::Receipt;
use crate::node::Node;
use crate::quic::wire::Op;
use crate::quic::wire::events::SocketIoParser;

/// How long a command waits for this server's bootstrap, which normally takes milliseconds.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(2);

/// A command for clients or for servers.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Command {
    pub namespace: String,
    /// The rooms that select the clients. `None` selects all clients.
    pub rooms: Option<Vec<String>>,
    pub except: Vec<String>,
    pub action: Action,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Action {
    Emit {
        event: Event,
        volatile: bool,
        parser: SocketIoParser,
    },
    /// A server event, which ignores the room selection.
    ServerEvent(Event),
    Join {
        rooms: Vec<String>,
        /// The rooms as a JSON list, if some are numbers. In Node.js, the room `42` is not the room `"42"`.
        values: Option<Bytes>,
    },
    Leave(Vec<String>),
    Disconnect {
        /// Whether to disconnect the clients from all namespaces.
        close: bool,
    },
}

impl Command {
    /// The namespace path. A Socket.IO namespace may omit its leading slash, so one is added for events. Namespaces of the native API
    /// need no slash, and receive no events.
    pub(crate) fn path(&self) -> String {
        let is_short = matches!(self.action, Action::Emit { .. })
            && !self.namespace.starts_with('/')
            && !self.namespace.is_empty();
        format!("{}{}", if is_short { "/" } else { "" }, self.namespace)
    }

    /// Executes the command on a server.
    pub(super) fn execute_on(&self, node: &Node) -> Result<Receipt, String> {
        let namespace = node.namespace(self.path()).map_err(|error| error.to_string())?;
        self.execute(&namespace).map_err(|error| error.to_string())
    }

    /// Executes the command in [its namespace](Self::path).
    pub(crate) fn execute(&self, namespace: &Namespace) -> Result<Receipt, EmitError> {
        let clients = self.rooms.as_ref().map_or_else(|| namespace.all(), |rooms| namespace.to(rooms));
        let clients = clients.except(&self.except);
        let max_bytes = namespace.max_message_bytes();
        match &self.action {
            Action::Emit { event, volatile, parser } => {
                let (kind, payload) = event.for_clients(*parser, max_bytes).map_err(EmitError::Data)?;
                if *volatile { clients.volatile() } else { clients }.emit_encoded(kind, payload)
            }
            Action::ServerEvent(event) => {
                let (count, json) = event.for_servers(max_bytes).map_err(EmitError::Data)?;
                namespace.servers().emit_args(event.name(), count, &json)
            }
            Action::Join { rooms, values } => {
                clients.command_rooms(Op::Join, rooms, &values.clone().unwrap_or_default())
            }
            Action::Leave(rooms) => clients.leave(rooms),
            Action::Disconnect { close } => clients.disconnect_with(*close),
        }
    }
}

/// Waits for this server's bootstrap, or returns the reason why its emits may not reach the other servers.
pub(crate) async fn wait_for_bootstrap(node: &Node) -> Result<(), String> {
    let _ = timeout(BOOTSTRAP_TIMEOUT, node.until(|| node.why_cannot_emit().is_none())).await;
    node.why_cannot_emit()
        .map_or(Ok(()), |reason| Err(format!("try another server: this one is not ready, because {reason}")))
}

/// Compares in constant time, so that timing reveals nothing about the token.
pub(crate) fn is_token(given: &[u8], token: &str) -> bool {
    let key = hmac::Key::new(hmac::HMAC_SHA256, token.as_bytes());
    hmac::verify(&key, given, hmac::sign(&key, token.as_bytes()).as_ref()).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_slash_of_a_namespace_may_be_missing_for_events() {
        let event = || Action::Emit {
            event: Event::from_json("hi", []).unwrap(),
            volatile: false,
            parser: SocketIoParser::Common,
        };
        for (namespace, action, path) in [
            ("admin", event(), "/admin"),
            ("/admin", event(), "/admin"),
            ("", event(), ""),
            ("chat", Action::Join { rooms: vec!["vip".into()], values: None }, "chat"),
        ] {
            let command = Command { namespace: namespace.into(), rooms: None, except: vec![], action };
            assert_eq!(command.path(), path);
        }
    }
}
