//! `roomcast watch`: prints a room's events, without their attachments. Skipped events are counted on standard error.

use std::error::Error;
use std::io::{self, Write};

use tokio::sync::mpsc;

use super::escape;
use crate::Emitter;
use crate::base::ids::{NamespaceId, NodeId};
use crate::engine::tap::TappedEvent;
use crate::engine::tap::subscriber::{Tapped, subscribe};
use crate::quic::wire::PayloadKind;

/// The maximum number of events queued for the terminal. Beyond it, backpressure reaches the servers, which drop events at their own
/// limit.
const MAX_WAITING: usize = 256;

/// Runs until stdout is closed. Notices about servers go to stderr.
pub(super) async fn run(emitter: &Emitter, namespace: &str, room: &str) -> Result<(), Box<dyn Error>> {
    // A script may pass an unset variable.
    let path = format!("/{}", namespace.strip_prefix('/').unwrap_or(namespace));
    NamespaceId::new(&path).map_err(|error| format!("--namespace: {error}"))?;
    let engine = emitter.node.engine();
    engine.router.check_room(room)?;
    let (sender, mut receiver) = mpsc::channel(MAX_WAITING);
    // Writing to a terminal can block.
    let printing = tokio::task::spawn_blocking(move || {
        while let Some((server, tapped)) = receiver.blocking_recv() {
            show(&server, &tapped)?;
        }
        io::Result::Ok(())
    });
    let printed = tokio::select! {
        () = subscribe(&engine.rpc, &path, room, sender) => Ok(()),
        printed = printing => printed?,
    };
    emitter.node.drain().await;
    match printed {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(()),
    }
}

#[expect(clippy::disallowed_methods, reason = "each line has the time of day")]
fn show(server: &NodeId, tapped: &Tapped) -> io::Result<()> {
    let note = match tapped {
        Tapped::Event(event) => {
            let (hour, minute, second, milli) =
                time::OffsetDateTime::from(std::time::SystemTime::now()).to_hms_milli();
            return writeln!(
                io::stdout(),
                "{hour:02}:{minute:02}:{second:02}.{milli:03}Z {}",
                line(server, event)
            );
        }
        Tapped::Opened => format!("watching {server}"),
        Tapped::LeftOut(count) => {
            format!("{count} events of {server} are left out: they arrived faster than they could be printed")
        }
        Tapped::Closed(reason) => format!("not watching {server}: {reason}"),
    };
    writeln!(io::stderr(), "roomcast: {}", escape(&note))
}

/// Formats the sender and the event as one line.
fn line(server: &NodeId, event: &TappedEvent) -> String {
    let decoded =
        (event.kind == PayloadKind::SocketIoBytes).then(|| rmpv::decode::read_value(&mut &event.start[..]));
    let mut text = match (decoded, str::from_utf8(&event.start)) {
        (Some(Ok(value)), _) => value.to_string(),
        (None, Ok(text)) => text.to_owned(),
        _ if event.kind == PayloadKind::SocketIoText => String::from_utf8_lossy(&event.start).into_owned(),
        _ => event.start.escape_ascii().to_string(),
    };
    if event.is_cut {
        text += "...";
    }
    if event.bytes > event.start.len() as u64 {
        text += &format!(" ({} bytes)", event.bytes);
    }
    if event.is_volatile {
        text += " (volatile)";
    }
    escape(&format!("{} {text}", event.emitter.as_deref().unwrap_or(server.as_str())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_one_line_without_control_characters() {
        let line = |kind, start: &[u8], bytes| {
            let (start, is_cut) = (start.to_vec(), bytes > 100);
            let event = TappedEvent { emitter: None, kind, is_volatile: false, bytes, start, is_cut };
            line(&NodeId::new("a").unwrap(), &event)
        };
        let text = "[\"é\",\"\u{9b}2J\u{202e}\x7f\"]\n";
        assert_eq!(
            line(PayloadKind::SocketIoText, text.as_bytes(), 0),
            r#"a ["é","\u009b2J\u202e\u007f"]\u000a"#
        );
        assert_eq!(line(PayloadKind::SocketIoBytes, b"\x92\xa2hi\xa1\x1b", 0), r#"a ["hi", "\u{1b}"]"#);
        assert_eq!(line(PayloadKind::SocketIoBytes, b"\x92\xa2hi", 5000), r"a \x92\xa2hi... (5000 bytes)");
        assert_eq!(line(PayloadKind::Native, b"\xff\x1b", 0), r"a \xff\x1b");
    }
}
