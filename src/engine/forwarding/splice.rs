//! Copies data between two connections, with a stall timeout. An idle connection has no buffer.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf, sink, split};
use tokio::time::timeout;

/// After one direction of a connection has closed, how long the other direction may take to close.
const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long one side of a connection may stall without reading. Longer than a client may take for a ping by default (45 s), so that its
/// session has ended by then. Without this limit, the connection would keep its stream and its memory.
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

/// Copies data in both directions between client and server until one of them closes. Returns false if one has stalled for [`STALL_TIME`].
///
/// # Errors
/// One of the connections has broken.
pub(crate) async fn splice(
    client: impl AsyncRead + AsyncWrite,
    server: impl AsyncRead + AsyncWrite,
) -> io::Result<bool> {
    let (mut from_client, mut to_client) = split(client);
    let (mut from_server, mut to_server) = split(server);
    let up = copy(&mut from_client, &mut to_server);
    let down = copy(&mut from_server, &mut to_client);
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

/// Copies until EOF. Returns false if the receiver stalls.
async fn copy(from: &mut (impl AsyncRead + Unpin), to: &mut (impl AsyncWrite + Unpin)) -> io::Result<bool> {
    let end = loop {
        match poll_fn(|cx| poll_pass(cx, from, to)).await {
            Ok(Stop::Eof) => break Ok(true),
            Ok(Stop::Blocked(rest)) => {
                let write = async {
                    to.write_all(&rest).await?;
                    to.flush().await
                };
                match timeout(STALL_TIME, write).await {
                    Ok(Ok(())) => continue,
                    Ok(Err(_)) => {}
                    Err(_) => return Ok(false),
                }
            }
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
        assert!(!splice(client, server).await.unwrap());
        assert_eq!(begin.elapsed(), STALL_TIME);
    }

    #[tokio::test(start_paused = true)]
    async fn a_lagging_client_that_writes_still_gets_the_last_data_of_a_closed_session() {
        let ((near, mut client), (mut session, server)) = (duplex(64), duplex(1000));
        tokio::spawn(splice(near, server));
        session.write_all(&[7; 1000]).await.unwrap();
        drop(session);
        client.write_all(b"typing").await.unwrap();
        sleep(2 * HALF_CLOSE_TIMEOUT).await;
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, [7; 1000]);
    }
}
