//! A *trunk* is one QUIC stream that carries all client connections that one server forwards to another, each as a *channel*. Bytes that the
//! owner writes to many channels cross the stream once. `docs/design/forwarding.md` has the model, and `docs/protocol.md` the format.
//!
//! [`mux`] holds all decisions. This file connects it to the stream and to the channels' tasks.

mod history;
mod inbox;
pub(crate) mod mux;
mod sharing;
#[cfg(test)]
mod tests;

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::sleep;

use self::mux::{Mux, Side};
use super::wire::trunk::{ChannelId, PIECE_BYTES, Violation};
use crate::base::tasks::requeue;

/// How much is read from the stream between two runs of the other tasks.
const READ_BYTES: usize = 4 * PIECE_BYTES;
/// The channels that are woken between two runs of the other tasks, for each thread of the runtime. Each channel makes a system call, and links
/// must not wait for thousands of calls. The data of the remaining channels accumulates meanwhile.
const WAKES_PER_THREAD: usize = 32;
/// Bytes leave the history after one or two of these periods, so an idle trunk holds none.
const EXPIRY_PERIOD: Duration = Duration::from_secs(2);

/// One end of a trunk. It holds no QUIC handle, so neither it nor a channel keeps the socket of a stopped server open.
pub(crate) struct Trunk {
    mux: Mutex<Mux>,
    has_output: Notify,
    has_wakers: Notify,
}

/// A byte stream in both directions. If it is dropped before it is shut down, the other side reads its data and then an error.
#[derive(Debug)]
pub(crate) struct Channel {
    trunk: Arc<Trunk>,
    id: ChannelId,
}

/// Dropping it fails all channels.
struct Running(Arc<Trunk>);

impl std::fmt::Debug for Trunk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Trunk").finish_non_exhaustive()
    }
}

impl Trunk {
    pub(crate) fn new(side: Side) -> Arc<Self> {
        Arc::new(Self {
            mux: Mutex::new(Mux::new(side)),
            has_output: Notify::new(),
            has_wakers: Notify::new(),
        })
    }

    /// See [`Mux::open`].
    pub(crate) fn open(self: &Arc<Self>) -> io::Result<Channel> {
        Ok(self.channel(self.with(Mux::open)?))
    }

    /// Runs the trunk until its stream ends. When the future ends or is dropped, all channels fail after the data that has arrived.
    pub(crate) fn run<S, R, A>(
        self: Arc<Self>,
        send: S,
        recv: R,
        accept: A,
    ) -> impl Future<Output = Result<(), Violation>>
    where
        S: AsyncWrite + Unpin,
        R: AsyncRead + Unpin,
        A: FnMut(Channel),
    {
        let running = Running(self);
        async move {
            let Running(trunk) = &running;
            // Only the reader decides, because records may still be readable after a write has failed.
            let others = async { tokio::join!(trunk.wake(), trunk.expire(), trunk.write(send)) };
            tokio::select! {
                biased;
                result = trunk.read(recv, accept) => result,
                _ = others => Ok(()),
            }
        }
    }

    /// Waits neither for a channel nor for the writer.
    async fn read(
        self: &Arc<Self>,
        mut recv: impl AsyncRead + Unpin,
        mut accept: impl FnMut(Channel),
    ) -> Result<(), Violation> {
        let mut input = Vec::with_capacity(READ_BYTES);
        while let Ok(1..) = recv.read_buf(&mut input).await {
            let is_full = input.len() == input.capacity();
            let opened = self.with(|mux| mux.receive(&mut input))?;
            opened.into_iter().for_each(|id| accept(self.channel(id)));
            if is_full {
                requeue().await;
            }
        }
        Ok(())
    }

    async fn write(&self, mut send: impl AsyncWrite + Unpin) {
        loop {
            self.has_output.notified().await;
            // Lets the other ready tasks add their records.
            requeue().await;
            if send.write_all(&self.with(Mux::take_output)).await.is_err() {
                return;
            }
        }
    }

    async fn wake(&self) {
        let group = WAKES_PER_THREAD * Handle::current().metrics().num_workers();
        loop {
            self.has_wakers.notified().await;
            self.with(|mux| mux.take_wakers(group)).into_iter().for_each(Waker::wake);
            requeue().await;
        }
    }

    async fn expire(&self) {
        loop {
            sleep(EXPIRY_PERIOD).await;
            self.with(Mux::expire);
        }
    }

    fn channel(self: &Arc<Self>, id: ChannelId) -> Channel {
        Channel { trunk: Arc::clone(self), id }
    }

    fn with<T>(&self, action: impl FnOnce(&mut Mux) -> T) -> T {
        let mut mux = self.mux.lock();
        let result = action(&mut mux);
        let (has_output, has_wakers) = (mux.has_output(), mux.has_wakers());
        drop(mux);
        if has_output {
            self.has_output.notify_one();
        }
        if has_wakers {
            self.has_wakers.notify_one();
        }
        result
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.with(Mux::fail);
        self.0.with(|mux| mux.take_wakers(usize::MAX)).into_iter().for_each(Waker::wake);
    }
}

impl Channel {
    /// Ends this direction after its data.
    pub(crate) fn finish(&self) {
        self.trunk.with(|mux| mux.finish(self.id));
    }

    /// Closes the channel, so that the other side reads [`io::ErrorKind::ConnectionRefused`].
    pub(crate) fn refuse(self) {
        self.trunk.with(|mux| mux.close(self.id, true));
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        self.trunk.with(|mux| mux.close(self.id, false));
    }
}

impl AsyncRead for Channel {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.trunk.with(|mux| mux.read(self.id, buf, cx.waker())).map_ok(drop)
    }
}

impl AsyncWrite for Channel {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.trunk.with(|mux| mux.write(self.id, buf, cx.waker()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.finish();
        Poll::Ready(Ok(()))
    }
}
