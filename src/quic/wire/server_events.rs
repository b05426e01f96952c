//! The limits of an application's server event, which senders and receivers both check (pure).

use super::Op;
use crate::base::json::{self, MAX_DEPTH};

/// In Node.js, a server event is an event of the namespace, and these have listeners that expect other arguments. Socket.IO reserves the
/// first three, and `EventEmitter` the others. `error` is safe, because an event without a listener is not emitted.
const RESERVED: [&str; 5] = ["connect", "connection", "new_namespace", "newListener", "removeListener"];

/// Node.js copies the arguments onto its stack for each call on the way to a listener, and the stack holds about 120,000.
const MAX_ARGUMENTS: usize = 4096;

/// Checks an event. With `is_list`, the JSON is the array of its arguments or `null`, and otherwise its only argument.
pub(crate) fn check(name: &str, is_list: bool, json: &[u8]) -> Result<(), String> {
    if !Op::ServerEvent.is_application_event(&[name]) {
        return Err("server event names that begin with U+0000 or U+0001 are reserved for roomcast".into());
    }
    if RESERVED.contains(&name) {
        return Err(format!("{name:?} is a reserved event name of Socket.IO servers: use another one"));
    }
    if is_list && !json.starts_with(b"[") && json != b"null" {
        return Err("the arguments of a server event must be an array".into());
    }
    if is_list && json::is_longer(json, MAX_ARGUMENTS) {
        return Err(format!(
            "a server event has more than {MAX_ARGUMENTS} arguments: pass them as one array"
        ));
    }
    if json::is_deeper(json, MAX_DEPTH + usize::from(is_list)) {
        return Err(format!(
            "an argument of a server event has more than {MAX_DEPTH} levels of arrays and objects"
        ));
    }
    Ok(())
}

/// Checks the response to an event, before a binding parses it.
#[cfg(feature = "bridge")]
pub(crate) fn check_response(json: &[u8]) -> Result<(), String> {
    if json::is_deeper(json, MAX_DEPTH) {
        return Err(format!("it has more than {MAX_DEPTH} levels of arrays and objects"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_passes_up_to_the_limits() {
        let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
        let list = |count| format!("{:?}", vec![0; count]);
        for (is_list, accepted, refused) in [
            (false, nested(MAX_DEPTH), nested(MAX_DEPTH + 1)),
            (true, nested(MAX_DEPTH + 1), nested(MAX_DEPTH + 2)),
            (true, list(MAX_ARGUMENTS), list(MAX_ARGUMENTS + 1)),
            (true, "null".into(), r#""text""#.into()),
        ] {
            assert_eq!(
                [accepted, refused].map(|it| check("error", is_list, it.as_bytes()).is_ok()),
                [true, false]
            );
        }
        assert_eq!(check("event", false, list(MAX_ARGUMENTS + 1).as_bytes()), Ok(()));
        for name in RESERVED.into_iter().chain(["\0flush", "\x01replay"]) {
            assert!(check(name, false, b"1").unwrap_err().contains("reserved"));
        }
    }
}
