//! Close reasons of connections: the codes that this server sends, and the mapping from received codes to [`LinkError`].

use quinn::{Connection, ConnectionError, VarInt};

use crate::peers::LinkError;
use crate::quic::tls;

/// Why a connection is closed, as a QUIC application error code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CloseCode {
    // No code is 0, because quinn sends 0 when a connection is dropped without a reason. The reason text is at most 256 bytes.
    /// The server leaves the cluster.
    Left = 1,
    /// Another connection between the same two incarnations is kept.
    Duplicate = 2,
    /// The peer violated the protocol or a limit.
    Violation = 3,
    /// The peer was refused. The reason was sent before, in a [`Refusal`](crate::quic::wire::Refusal).
    Refused = 4,
    /// The peer was silent for too long.
    Silent = 5,
    /// The peer was replaced by a newer incarnation.
    Stale = 6,
}

impl CloseCode {
    pub(crate) fn close(self, conn: &Connection, reason: &str) {
        conn.close(VarInt::from_u32(self as u32), &reason.as_bytes()[..reason.len().min(256)]);
    }
}

/// Converts the QUIC error that ended a connection.
pub(crate) fn connection_error(error: &ConnectionError) -> LinkError {
    if let Some(refused) = tls::explain(error) {
        return LinkError::Tls(refused.to_string());
    }
    match error {
        ConnectionError::ApplicationClosed(close) => {
            let reason = String::from_utf8_lossy(&close.reason);
            match u64::from(close.error_code) {
                code if code == CloseCode::Left as u64 => LinkError::Left,
                code if code == CloseCode::Duplicate as u64 => LinkError::Duplicate,
                code if code == CloseCode::Violation as u64 => LinkError::Rejected(reason.into_owned()),
                0 => LinkError::Lost("the other server dropped the connection".into()),
                _ => LinkError::closed(&reason),
            }
        }
        ConnectionError::TimedOut => LinkError::Lost("no answer".into()),
        other => LinkError::Lost(other.to_string()),
    }
}
