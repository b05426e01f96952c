//! Why a request lacks responses, or was not sent.

use std::fmt;

use crate::base::ids::NodeId;

/// Why a server's responses to a request are missing or incomplete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum MissingReason {
    /// The server left, died or restarted before it had sent all responses. One that only seemed dead may still execute the request.
    #[error("it left or died")]
    Left,
    /// There was no link to the server for some seconds, or when the timeout expired. It may have executed the request, or do so later.
    #[error("it is unreachable")]
    Unreachable,
    /// The server did not respond in time. It may have executed the request.
    #[error("it did not respond in time")]
    TimedOut,
    /// Frames to or from the server were lost. It may have executed the request.
    #[error("messages were lost")]
    Lost,
    /// The server has reached its request limit, and did not execute this one.
    #[error("it is busy")]
    Busy,
    /// The server could not execute or finish the request. Its log has the reason.
    #[error("it failed")]
    Failed,
    /// This server is new, and is not ready because other servers may be running.
    #[error("it has not found its cluster yet")]
    Starting,
    /// Only in a flush: this server cannot reach any of the two or more other [failure domains](crate::NodeBuilder::failure_domain), which
    /// may have gone on without it.
    #[error(
        "it is fenced, because it reaches no other failure domain; if those are gone for good, start a server in another domain, or stop all \
         servers of this one and then start them"
    )]
    Fenced,
}

/// A server whose responses to a request are missing or incomplete.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Missing {
    /// The id of the server.
    pub node: NodeId,
    /// Why its responses are missing.
    pub reason: MissingReason,
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.node, self.reason)
    }
}

/// Too many requests from this server are waiting for responses. The new request was not sent. The others are not affected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error("{limit} requests are waiting for responses from other servers, which is the limit")]
pub struct TooManyRequests {
    /// [`max_requests`](crate::node::config::RequestsConfig::max_requests).
    pub limit: usize,
}
