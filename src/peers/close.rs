//! Close reasons of connections: the codes that this server sends, and the mapping from received codes to [`LinkError`].

use quinn::{Connection, ConnectionError, VarInt};
use serde::{Deserialize, Serialize};

use crate::peers::LinkError;
use crate::quic::tls;

/// Ends the reason of an idle server's goodbye.
const IDLE: &str = ", and was idle";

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

/// How a server has ended, as far as another one knows. A later variant is stronger evidence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ExitKind {
    /// It may still be running.
    Unknown,
    /// Its process is gone, without a goodbye.
    Vanished,
    /// Its process has exited with an error or a panic.
    Failed,
    /// Its application has stopped it without a drain.
    Stopped,
    /// Unknown values from later versions deserialize as this variant.
    #[serde(other)]
    Drained,
}

impl ExitKind {
    /// The reason that accompanies [`CloseCode::Left`].
    pub(crate) fn reason(self) -> &'static [u8] {
        match self {
            Self::Failed => b"the server has failed",
            Self::Stopped => b"the server stops",
            Self::Unknown | Self::Vanished | Self::Drained => b"the server leaves",
        }
    }

    /// The reason, for a server that may be [idle](is_idle_goodbye).
    pub(crate) fn goodbye(self, is_idle: bool) -> String {
        String::from_utf8_lossy(self.reason()).into_owned() + if is_idle { IDLE } else { "" }
    }

    /// What the other side of a connection has said. Call it before closing the connection.
    pub(crate) fn of(conn: &Connection) -> Self {
        match conn.close_reason() {
            Some(ConnectionError::ApplicationClosed(close))
                if u64::from(close.error_code) == CloseCode::Left as u64 =>
            {
                [Self::Failed, Self::Stopped]
                    .into_iter()
                    .find(|end| close.reason.starts_with(end.reason()))
                    .unwrap_or(Self::Drained)
            }
            _ => Self::Unknown,
        }
    }
}

/// Whether the other side has left, and says that it has not emitted, served a client or taken a log over.
pub(crate) fn is_idle_goodbye(conn: &Connection) -> bool {
    matches!(conn.close_reason(), Some(ConnectionError::ApplicationClosed(close))
        if u64::from(close.error_code) == CloseCode::Left as u64 && close.reason.ends_with(IDLE.as_bytes()))
}

/// Converts the QUIC error that ended a connection.
pub(crate) fn connection_error(error: &ConnectionError) -> LinkError {
    if tls::is_for_neighbour(error) {
        return LinkError::Neighbour;
    }
    if let Some([ours, theirs]) = tls::cluster_names(error) {
        return LinkError::Cluster { ours: ours.to_string(), theirs: theirs.to_string() };
    }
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
