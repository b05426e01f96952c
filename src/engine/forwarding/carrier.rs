//! What carries a forwarded connection between two servers. Nothing above this file depends on which it is.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use quinn::{ReadError, RecvStream, SendStream, VarInt, WriteError};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::quic::stream::OutStream;
use crate::quic::trunk::Channel;

/// The error code of a refused QUIC stream. One that is merely cut, as by a server that shuts down, has the code 0.
pub(super) const REFUSED: VarInt = VarInt::from_u32(1);

/// If it is dropped before it is finished, the other side reads an error.
#[derive(Debug)]
pub(super) enum Carrier {
    Channel(Channel),
    /// A QUIC stream of its own, with a server before 0.7.0.
    Legacy(OutStream, RecvStream),
}

impl From<(SendStream, RecvStream)> for Carrier {
    fn from((send, recv): (SendStream, RecvStream)) -> Self {
        Self::Legacy(send.into(), recv)
    }
}

impl Carrier {
    pub(super) fn poll_read(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self {
            Self::Channel(channel) => Pin::new(channel).poll_read(cx, buf),
            Self::Legacy(_, recv) => AsyncRead::poll_read(Pin::new(recv), cx, buf),
        }
    }

    pub(super) fn poll_write(&mut self, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match self {
            Self::Channel(channel) => Pin::new(channel).poll_write(cx, buf),
            Self::Legacy(send, _) => AsyncWrite::poll_write(Pin::new(&mut **send), cx, buf),
        }
    }

    /// Ends this direction after its data, unless it has ended.
    pub(super) fn finish(&mut self) {
        match self {
            Self::Channel(channel) => channel.finish(),
            Self::Legacy(send, _) => _ = send.finish(),
        }
    }

    /// Tells the forwarding server that this server cannot serve the connection.
    pub(super) fn refuse(self) {
        match self {
            Self::Channel(channel) => channel.refuse(),
            Self::Legacy(mut send, mut recv) => {
                // Both fail if the other server has already closed the stream.
                let _ = recv.stop(REFUSED);
                let _ = send.reset(REFUSED);
            }
        }
    }
}

/// Whether a read or write has failed because the other server [refused](Carrier::refuse) the connection.
pub(super) fn is_refusal(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::ConnectionRefused
        || error.get_ref().is_some_and(|cause| {
            cause.downcast_ref() == Some(&ReadError::Reset(REFUSED))
                || cause.downcast_ref() == Some(&WriteError::Stopped(REFUSED))
        })
}
