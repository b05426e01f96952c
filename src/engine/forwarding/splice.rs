//! Copies data between two connections, with a stall timeout. An idle connection has no buffer.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf, sink, split};
use tokio::time::timeout;

use crate::quic::trunk::FarEnd;

/// After one direction of a connection has closed, how long the other direction may take to close.
const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long one side of a connection may stall without reading. Without this limit, the connection of an ended session would keep its stream
/// and its memory.
/// The connection is then closed and counted as stuck, but a WebSocket only after its session has ended.
pub(crate) const STALL_TIME: Duration = Duration::from_secs(60);
/// The limit for one write.
const WRITE_BYTES: usize = 64 << 10;

thread_local! {
    /// The buffer for all connections of this thread.
    static BUFFER: Cell<Option<Box<[u8]>>> = const { Cell::new(None) };
}

/// Why [`poll_pass`] has stopped.
enum Stop {
    Eof,
    /// The receiver has not taken these bytes at once, or has yet to flush them.
    Blocked(Vec<u8>),
    ReceiverGone,
}

/// Copies data in both directions between client and server until one of them closes. Returns false if one has [stalled](unless_stalled).
///
/// # Errors
/// One of the connections has broken.
pub(crate) async fn splice(
    client: impl AsyncRead + AsyncWrite,
    server: impl AsyncRead + AsyncWrite,
    far_end: Option<FarEnd>,
) -> io::Result<bool> {
    let (mut from_client, mut to_client) = split(client);
    let (mut from_server, mut to_server) = split(server);
    let up = copy(&mut from_client, &mut to_server, far_end.as_ref());
    let down = copy(&mut from_server, &mut to_client, far_end.as_ref());
    tokio::pin!(up, down);
    // The other side gets a deadline, because a client that has vanished does not end its side.
    tokio::select! {
        is_eof = &mut up => {
            if is_eof? {
                let _ = timeout(HALF_CLOSE_TIMEOUT, down).await;
                return Ok(true);
            }
        }
        is_eof = &mut down => {
            if is_eof? {
                let _ = timeout(HALF_CLOSE_TIMEOUT, up).await;
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Awaits one step of a transfer. Gives up after [`STALL_TIME`], but not while the other server keeps the connection: the owner's own limits,
/// such as its ping timeout, then decide as for a direct client.
async fn unless_stalled<T>(step: impl Future<Output = T>, far_end: Option<&FarEnd>) -> Option<T> {
    let mut step = pin!(step);
    loop {
        match timeout(STALL_TIME, &mut step).await {
            Err(_) if far_end.is_some_and(FarEnd::is_open) => {}
            result => return result.ok(),
        }
    }
}

/// Writes and flushes. `None` if the receiver stalls.
async fn write(
    to: &mut (impl AsyncWrite + Unpin),
    mut data: &[u8],
    far_end: Option<&FarEnd>,
) -> Option<io::Result<()>> {
    while !data.is_empty() {
        match unless_stalled(to.write(data), far_end).await? {
            Ok(0) => return Some(Err(io::ErrorKind::WriteZero.into())),
            Ok(length) => data = &data[length..],
            Err(error) => return Some(Err(error)),
        }
    }
    unless_stalled(to.flush(), far_end).await
}

/// Copies until EOF. Returns false if the receiver stalls.
async fn copy(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    far_end: Option<&FarEnd>,
) -> io::Result<bool> {
    let end = loop {
        match poll_fn(|cx| poll_pass(cx, from, to)).await {
            Ok(Stop::Eof) => break Ok(true),
            // Boxed, so that an idle connection's task stays small.
            Ok(Stop::Blocked(rest)) => match Box::pin(write(to, &rest, far_end)).await {
                Some(Ok(())) => continue,
                Some(Err(_)) => {}
                None => return Ok(false),
            },
            Ok(Stop::ReceiverGone) => {}
            Err(error) => break Err(error),
        }
        // The other direction ends the splice, once it has passed on the receiver's last data.
        return timeout(STALL_TIME, tokio::io::copy(from, &mut sink())).await?.map(|_| true);
    };
    // Data already written is delivered, even if the connection breaks right afterwards.
    let _ = to.shutdown().await;
    end
}

/// Copies while the receiver takes each write whole. The error is that of a read.
fn poll_pass(
    cx: &mut Context<'_>,
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
) -> Poll<io::Result<Stop>> {
    let mut memory = BUFFER.take().unwrap_or_else(|| vec![0; WRITE_BYTES].into());
    let mut pass = || loop {
        let mut buffer = ReadBuf::new(&mut memory);
        ready!(Pin::new(&mut *from).poll_read(cx, &mut buffer))?;
        let mut rest = buffer.filled();
        if rest.is_empty() {
            return Poll::Ready(Ok(Stop::Eof));
        }
        let mut written = Pin::new(&mut *to).poll_write(cx, rest).map_ok(|length| rest = &rest[length..]);
        if rest.is_empty() {
            written = Pin::new(&mut *to).poll_flush(cx);
        }
        match written {
            Poll::Ready(Ok(())) if rest.is_empty() => {}
            Poll::Ready(Err(_)) => return Poll::Ready(Ok(Stop::ReceiverGone)),
            _ => return Poll::Ready(Ok(Stop::Blocked(rest.to_vec()))),
        }
    };
    let stop = pass();
    BUFFER.set(Some(memory));
    stop
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, duplex};
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_client_that_reads_nothing_loses_its_connection() {
        let ((client, _stalled), (mut session, server)) = (duplex(64), duplex(64));
        tokio::spawn(async move { while session.write_all(&[0; 64]).await.is_ok() {} });
        let begin = Instant::now();
        assert!(!splice(client, server, None).await.unwrap());
        assert_eq!(begin.elapsed(), STALL_TIME);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_reads_slowly_keeps_its_connection() {
        let ((near, mut client), (mut session, server)) = (duplex(64), duplex(640));
        tokio::spawn(splice(near, server, None));
        session.write_all(&[7; 640]).await.unwrap();
        for _ in 0..10 {
            sleep(STALL_TIME / 2).await;
            client.read_exact(&mut [0; 64]).await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_lagging_client_that_writes_still_gets_the_last_data_of_a_closed_session() {
        let ((near, mut client), (mut session, server)) = (duplex(64), duplex(1000));
        tokio::spawn(splice(near, server, None));
        session.write_all(&[7; 1000]).await.unwrap();
        drop(session);
        client.write_all(b"typing").await.unwrap();
        sleep(2 * HALF_CLOSE_TIMEOUT).await;
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, [7; 1000]);
    }
}
