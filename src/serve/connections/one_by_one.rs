//! Hands a session's WebSocket to engineioxide one frame at a time. engineioxide starts the handlers of all frames that it has got, so only
//! this lets an [`Intake`] hold the next event back.

use std::io;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::ReadBuf;

use super::frames::Position;
use crate::engine::backlog::intake::Intake;

#[derive(Debug)]
pub(super) struct OneByOne {
    position: Position,
    /// The rest of the last read.
    ahead: Bytes,
}

impl OneByOne {
    pub(super) fn new() -> Self {
        Self { position: Position::Boundary, ahead: Bytes::new() }
    }

    /// `read` is the connection's own `poll_read`.
    pub(super) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
        intake: &Intake,
        read: impl FnOnce(&mut Context<'_>, &mut ReadBuf<'_>) -> Poll<io::Result<()>>,
    ) -> Poll<io::Result<()>> {
        ready!(intake.poll_open(cx));
        if self.ahead.is_empty() {
            let before = buf.filled().len();
            ready!(read(cx, buf))?;
            let end = before + self.position.pass_frame(&buf.filled()[before..]);
            self.ahead = Bytes::copy_from_slice(&buf.filled()[end..]);
            buf.set_filled(end);
        } else {
            let length = self.position.pass_frame(&self.ahead[..self.ahead.len().min(buf.remaining())]);
            buf.put_slice(&self.ahead.split_to(length));
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::super::frames::tests::frame;
    use super::*;
    use crate::engine::tests::server;
    use crate::tests::cases;

    fn masked(length: usize) -> Vec<u8> {
        let mut frame = frame(length);
        frame[1] |= 0x80;
        frame.extend([0x81; 4]);
        frame
    }

    /// Reads from a connection that has `source`, into a buffer of this size.
    fn read(reader: &mut OneByOne, intake: &Intake, source: &mut &[u8], size: usize) -> Poll<Vec<u8>> {
        let mut space = vec![0; size];
        let mut buf = ReadBuf::new(&mut space);
        let polled = reader.poll_read(&mut Context::from_waker(Waker::noop()), &mut buf, intake, |_, buf| {
            buf.put_slice(source.split_off(..source.len().min(buf.remaining())).unwrap());
            Poll::Ready(Ok(()))
        });
        polled.map(|_| buf.filled().to_vec())
    }

    #[test]
    fn no_read_goes_beyond_the_end_of_a_frame() {
        cases(100, |random| {
            let (mut bytes, mut ends) = (Vec::new(), Vec::new());
            for _ in 0..8 {
                bytes.extend(masked(*random.choose(&[0, 1, 125, 126, 65_536])?));
                ends.push(bytes.len());
            }
            let (mut reader, mut source, mut got) = (OneByOne::new(), &bytes[..], Vec::new());
            while got.len() < bytes.len() {
                let size = *random.choose(&[4_096, 1, 3, 200])?;
                let Poll::Ready(part) = read(&mut reader, &Intake::default(), &mut source, size) else {
                    unreachable!()
                };
                assert!(!part.is_empty());
                assert!(!ends.iter().any(|end| (got.len() + 1..got.len() + part.len()).contains(end)));
                got.extend(part);
            }
            assert!(got == bytes);
            Ok(())
        });
    }

    #[tokio::test]
    async fn a_pause_holds_back_a_frame_that_has_been_read_already() {
        let (backlog, bytes) = (server("a", 8, 8).backlogs.open(), [masked(1), masked(2)].concat());
        let (mut reader, mut source) = (OneByOne::new(), &bytes[..]);
        let mut next = || read(&mut reader, &backlog.intake, &mut source, 100);
        assert_eq!(next(), Poll::Ready(masked(1)));
        let pause = backlog.pause();
        assert_eq!(next(), Poll::Pending);
        drop(pause);
        assert_eq!([next(), next()], [Poll::Ready(masked(2)), Poll::Ready(Vec::new())]);
    }
}
