//! A QUIC send stream that the receiver sees as complete only if it was explicitly finished.

use std::ops::{Deref, DerefMut};

use quinn::{SendStream, VarInt};

/// A stream that is reset if it is dropped before [`finish`](Self::finish). quinn would finish a dropped stream, and the receiver would
/// mistake a truncated message for a complete one.
#[derive(Debug)]
pub(crate) struct OutStream {
    stream: SendStream,
    is_finished: bool,
}

impl OutStream {
    /// Ends the stream after everything was written.
    pub(crate) fn finish(&mut self) -> Result<(), quinn::ClosedStream> {
        self.is_finished = true;
        self.stream.finish()
    }
}

impl From<SendStream> for OutStream {
    fn from(stream: SendStream) -> Self {
        Self { stream, is_finished: false }
    }
}

impl Deref for OutStream {
    type Target = SendStream;

    fn deref(&self) -> &SendStream {
        &self.stream
    }
}

impl DerefMut for OutStream {
    fn deref_mut(&mut self) -> &mut SendStream {
        &mut self.stream
    }
}

impl Drop for OutStream {
    fn drop(&mut self) {
        if !self.is_finished {
            // Fails if the stream is already closed.
            let _ = self.stream.reset(VarInt::from_u32(0));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::endpoint::QuicConfig;
    use crate::quic::tls::tests::linked;

    #[tokio::test(start_paused = true)]
    async fn an_unfinished_stream_is_reset_on_drop() {
        let (_nodes, [dialed, accepted]) = linked(&QuicConfig::default()).await;
        for is_whole in [false, true] {
            let mut stream = OutStream::from(dialed.open_uni().await.unwrap());
            stream.write_all(b"half of it").await.unwrap();
            let mut received = accepted.accept_uni().await.unwrap();
            if is_whole {
                stream.finish().unwrap();
            }
            drop(stream);
            let read = received.read_to_end(100).await;
            assert_eq!(read.is_ok(), is_whole, "{read:?}");
        }
    }
}
