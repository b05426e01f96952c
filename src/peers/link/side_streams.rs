//! Receives gossip and surveys. They bypass the link's ordered stream, and use one stream per message.

use bytes::BytesMut;
use quinn::{Connection, RecvStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::Shared;
use crate::peers::LinkError;
use crate::peers::close::connection_error;
use crate::peers::connection::{GOSSIP, MAX_SURVEY_BYTES, STALL_TIMEOUT, SURVEY};

/// The largest gossip message, in bytes. chitchat keeps its messages below 64 KiB.
const MAX_GOSSIP_BYTES: usize = 80 * 1024;

/// Reads streams with one message each. QUIC limits the number of open streams.
pub(super) async fn read_streams(conn: Connection, shared: Shared) -> Result<(), LinkError> {
    let mut streams = JoinSet::new();
    loop {
        tokio::select! {
            stream = conn.accept_uni() => {
                let stream = stream.map_err(|error| connection_error(&error))?;
                let shared = shared.clone();
                streams.spawn(async move { read_stream(stream, &shared).await });
            }
            Some(done) = streams.join_next() => {
                // Only a protocol violation ends the link. Other errors end only the stream.
                if let Ok(Err(error @ LinkError::Violation(_))) = done {
                    return Err(error);
                }
            }
        }
    }
}

async fn read_stream(mut stream: RecvStream, shared: &Shared) -> Result<(), LinkError> {
    let stalled = |_| LinkError::Lost("a stream stalled".into());
    let mut kind = [0u8];
    let first = timeout(STALL_TIMEOUT, stream.read_exact(&mut kind)).await.map_err(stalled)?;
    first.map_err(|error| LinkError::Lost(error.to_string()))?;
    let limit = match kind[0] {
        GOSSIP => MAX_GOSSIP_BYTES,
        SURVEY => MAX_SURVEY_BYTES,
        other => return Err(LinkError::Violation(format!("a stream of unknown kind {other}"))),
    };
    // `read_to_end` is not used, because it reads chunks out of order. Then quinn-proto 0.11 counts repeated packets twice, and its counter
    // of unread bytes goes below 0 when the stream is dropped before its end.
    let mut message = BytesMut::new();
    loop {
        let chunk = timeout(STALL_TIMEOUT, stream.read_chunk(limit + 1 - message.len(), true)).await;
        let chunk = chunk.map_err(stalled)?.map_err(|error| LinkError::Lost(error.to_string()))?;
        let Some(chunk) = chunk else { break };
        message.extend_from_slice(&chunk.bytes);
        if message.len() > limit {
            return Err(LinkError::Violation(format!(
                "a message of more than {limit} bytes on a stream of its own"
            )));
        }
    }
    if kind[0] == GOSSIP {
        shared.host.gossip(&shared.peer, message.freeze());
    } else {
        shared.host.survey(&shared.peer, message.freeze());
    }
    Ok(())
}
