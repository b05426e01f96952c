//! The binding's end of a forwarded connection: on the owner, and on a forwarding server whose engine cannot take over the client's socket.
//!
//! The binding uses its end like a non-blocking socket. The queue only carries readiness signals, at most one for each direction of a
//! pipe, so forwarded data cannot fill it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf, duplex};
use tokio_util::either::Either;

use crate::bridge::Queue;
use crate::engine::forwarding::Stream;
use crate::engine::forwarding::admission::Admission;

/// The data that a pipe to a task buffers in each direction. At the limit, the writer waits.
const BUFFER_BYTES: usize = 64 << 10;

/// The binding's end of a pipe. When it is dropped, the other end reads the remaining data and then EOF, and its writes fail.
pub struct Pipe {
    stream: Either<Stream, DuplexStream>,
    signal: Waker,
    /// Set on the owner.
    admission: Option<Arc<Admission>>,
}

impl Pipe {
    /// Returns the end for a task, and the end for the binding, whose signals contain `number`.
    pub(super) fn pair(number: u64, queue: &Arc<Queue>) -> (DuplexStream, Self) {
        let (near, stream) = duplex(BUFFER_BYTES);
        (near, Self::new(Either::Right(stream), number, queue))
    }

    pub(in crate::bridge) fn new(
        stream: Either<Stream, DuplexStream>,
        number: u64,
        queue: &Arc<Queue>,
    ) -> Self {
        Self { stream, signal: Arc::new(Signal { number, queue: Arc::clone(queue) }).into(), admission: None }
    }

    pub(super) fn with_admission(self, admission: Option<Arc<Admission>>) -> Self {
        Self { admission, ..self }
    }

    /// Whether the owner may serve the next request that it has read from this pipe. `name` is the request's key if the pipe is keyed, and
    /// otherwise its session id. It is empty if the request has none.
    pub fn admit(&self, name: &str, is_upgrade: bool) -> bool {
        self.admission.as_ref().is_some_and(|admission| admission.admit(name, is_upgrade))
    }

    /// The server that forwards this connection, for [`Keys::is_leaving`](crate::bridge::Keys::is_leaving). It has 48 bits.
    pub fn forwarder(&self) -> Option<u64> {
        Some(self.admission.as_ref()?.forwarder?.number())
    }

    /// Moves the available data into `memory`, and returns its length, or `None` at EOF or an error. After other calls, the binding must
    /// wait for a signal.
    pub fn read(&mut self, memory: &mut [u8]) -> Option<usize> {
        let mut context = Context::from_waker(&self.signal);
        let mut buffer = ReadBuf::new(memory);
        loop {
            let length = buffer.filled().len();
            if Pin::new(&mut self.stream).poll_read(&mut context, &mut buffer).is_pending() {
                return Some(length);
            }
            if buffer.filled().is_empty() {
                return None;
            }
            if buffer.filled().len() == length {
                // Either `memory` is full, or EOF follows the data.
                self.signal.wake_by_ref();
                return Some(length);
            }
        }
    }

    /// Writes as much as fits, and returns its length. If that is not all, the binding must wait for a signal. Once the other
    /// end has closed, data is discarded: the binding notices at EOF, after it has read the remaining data.
    pub fn write(&mut self, data: &[u8]) -> usize {
        let mut context = Context::from_waker(&self.signal);
        let mut written = 0;
        while written < data.len() {
            match Pin::new(&mut self.stream).poll_write(&mut context, &data[written..]) {
                Poll::Ready(Ok(length)) => written += length,
                Poll::Ready(Err(_)) => return data.len(),
                Poll::Pending => break,
            }
        }
        written
    }

    /// Half-closes the pipe: the other end reads EOF after the data, and can still write.
    pub fn shut_down(&mut self) {
        // Neither kind of stream waits or fails here.
        let _ = Pin::new(&mut self.stream).poll_shutdown(&mut Context::from_waker(Waker::noop()));
    }
}

struct Signal {
    number: u64,
    queue: Arc<Queue>,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.queue.signal_pipe(self.number);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    const NONE: [u64; 0] = [];

    /// The queue has no room for any message that can be dropped.
    fn open() -> (DuplexStream, Pipe, Arc<Queue>) {
        let queue = Queue::new(0, || ());
        let (near, pipe) = Pipe::pair(7, &queue);
        (near, pipe, queue)
    }

    #[test]
    fn a_task_waits_for_a_binding_that_does_not_read() {
        let (mut near, mut pipe, queue) = open();
        let mut memory = vec![0; BUFFER_BYTES - 1];
        assert_eq!(pipe.read(&mut memory), Some(0));
        for _ in 0..BUFFER_BYTES {
            near.write_all(b"a").now_or_never().unwrap().unwrap();
        }
        assert!(near.write_all(b"b").now_or_never().is_none());
        assert_eq!(queue.take_ready_pipes(), [7]);

        assert_eq!(pipe.read(&mut memory), Some(BUFFER_BYTES - 1));
        assert_eq!(queue.take_ready_pipes(), [7]);
        near.write_all(b"b").now_or_never().unwrap().unwrap();
        assert_eq!(pipe.read(&mut memory), Some(2));
        assert_eq!(&memory[..2], b"ab");
        assert_eq!(queue.take_ready_pipes(), NONE);
    }

    #[test]
    fn a_binding_waits_for_a_task_that_does_not_read() {
        let (mut near, mut pipe, queue) = open();
        assert_eq!(pipe.write(&vec![1; BUFFER_BYTES + 5]), BUFFER_BYTES);
        assert_eq!(queue.take_ready_pipes(), NONE);
        for _ in 0..3 {
            assert_eq!(near.read_u8().now_or_never().unwrap().unwrap(), 1);
        }
        assert_eq!(queue.take_ready_pipes(), [7]);
        assert_eq!(pipe.write(&[2; 5]), 3);

        drop(near);
        assert_eq!(queue.take_ready_pipes(), [7]);
        assert_eq!(pipe.write(&[2; 2]), 2, "it is discarded");
    }

    #[test]
    fn eof_follows_the_data_and_each_direction_closes_separately() {
        let (mut near, mut pipe, queue) = open();
        pipe.write(b"request");
        pipe.shut_down();
        let mut request = Vec::new();
        near.read_to_end(&mut request).now_or_never().unwrap().unwrap();
        assert_eq!(request, b"request");

        near.write_all(b"response").now_or_never().unwrap().unwrap();
        drop(near);
        let mut memory = [0; 16];
        assert_eq!(pipe.read(&mut memory), Some(8));
        assert_eq!(queue.take_ready_pipes(), [7]);
        assert_eq!(pipe.read(&mut memory), None);
    }

    #[test]
    fn a_dropped_pipe_ends_the_task_after_its_data() {
        let (mut near, mut pipe, _queue) = open();
        pipe.write(b"last");
        drop(pipe);
        assert!(near.write_all(b"late").now_or_never().unwrap().is_err());
        let mut data = Vec::new();
        near.read_to_end(&mut data).now_or_never().unwrap().unwrap();
        assert_eq!(data, b"last");
    }
}
