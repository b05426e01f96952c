//! Passes the messages of a WebSocket between the binding and the other server.
//!
//! A binding takes whole messages, so a client that reads a large one slowly looks stalled on both servers. Only its session can judge
//! it, by the ping timeout and the backlog limit, as for a direct client. So a receiver is given up only if it has taken nothing for
//! [`STALL_TIME`], *and* its sender has ended. The windows limit the memory meanwhile.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf, copy, sink, split};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_tungstenite::tungstenite::protocol::Role;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Control, Data, OpCode};

use super::reader::{End, Reader};
use super::{Exchange, FromBinding, Inbox, OVERHEAD_BYTES, WINDOW_BYTES, frames};
use crate::bridge::messages::Step;
use crate::engine::forwarding::flush::NOOP;
use crate::engine::forwarding::{STALL_TIME, count_stalled};
use crate::serve::connections::backlog_end::{BacklogEnd, PERIOD};

/// How often a stalled direction checks whether its sender has ended.
pub(super) const CHECK_PAUSE: Duration = Duration::from_secs(5);

struct Relay<Connection> {
    exchange: Exchange,
    role: Role,
    /// Locked for whole frames. It buffers nothing, so it needs no flush.
    writer: tokio::sync::Mutex<WriteHalf<Connection>>,
    /// Whether a close frame has been written, which no other frame may follow.
    has_sent_close: AtomicBool,
    /// The payload of the next pong. Only the latest ping needs one.
    pong: Mutex<Option<Vec<u8>>>,
    has_pong: Notify,
    /// Whether a read or a write has shown that the other server has ended the WebSocket.
    has_other_ended: AtomicBool,
    /// Counts the messages for the binding.
    received_bytes: AtomicUsize,
}

/// Runs until either side has ended, and the other one has taken its last messages or stalls.
pub(super) async fn relay(
    exchange: Exchange,
    inbox: Inbox,
    connection: impl AsyncRead + AsyncWrite,
    role: Role,
    max_message_bytes: usize,
) {
    let (reader, writer) = split(connection);
    let mut reader = Reader::new(reader, role, max_message_bytes);
    let relay = Relay {
        exchange,
        role,
        writer: writer.into(),
        has_sent_close: AtomicBool::new(false),
        pong: Mutex::default(),
        has_pong: Notify::new(),
        has_other_ended: AtomicBool::new(false),
        received_bytes: AtomicUsize::new(0),
    };
    tokio::select! {
        _ = relay.receive(&mut reader) => return,
        _ = relay.send_pongs() => return,
        never = relay.end_after_backlog() => match never {},
        sent = relay.send(inbox) => if sent.is_none() {
            return;
        },
    }
    // The other server may still write while it reads the last messages.
    let _ = timeout(STALL_TIME, copy(&mut reader.stream, &mut sink())).await;
    // The data of a finished stream stays readable after it is dropped.
    let _ = relay.writer.lock().await.shutdown().await;
}

/// Each method that returns an `Option` returns `None` if it has given up on its receiver.
impl<Connection: AsyncRead + AsyncWrite> Relay<Connection> {
    async fn receive(&self, reader: &mut Reader<ReadHalf<Connection>>) -> Option<()> {
        // A server that hangs up ends with a ping, and may leave the cluster right after the pong.
        let mut has_pinged = false;
        let is_broken = loop {
            let (opcode, payload) = match reader.next().await {
                Ok(message) => message,
                Err(end) => break end == End::Broken && !has_pinged,
            };
            has_pinged = opcode == OpCode::Control(Control::Ping);
            match opcode {
                OpCode::Data(_) => self.pass_to_binding(opcode, &payload).await?,
                OpCode::Control(Control::Ping) => {
                    *self.pong.lock() = Some(payload);
                    self.has_pong.notify_one();
                }
                OpCode::Control(Control::Close) => {
                    let status = payload.get(..2).unwrap_or_default();
                    self.has_other_ended.store(true, Ordering::Relaxed);
                    self.write_control(Control::Close, status).await;
                    break false;
                }
                OpCode::Control(_) => {}
            }
        };
        self.has_other_ended.store(true, Ordering::Relaxed);
        self.wait_for_binding(0).await?;
        if is_broken {
            self.exchange.tell(Step::Broken, &[]);
        }
        Some(())
    }

    async fn pass_to_binding(&self, opcode: OpCode, payload: &[u8]) -> Option<()> {
        if let (OpCode::Data(Data::Text), [NOOP], Some((flush, _))) = (opcode, payload, &self.exchange.flush)
        {
            flush.end();
        }
        self.wait_for_binding(WINDOW_BYTES - 1).await?;
        self.received_bytes.fetch_add(payload.len(), Ordering::Relaxed);
        if self.exchange.windows.to_binding.push(opcode, payload) {
            self.exchange.tell(Step::Readable, &[]);
        }
        Some(())
    }

    /// Waits until the binding has at most `bytes` to pass on, or has ended the exchange.
    async fn wait_for_binding(&self, bytes: usize) -> Option<()> {
        let mailbox = &self.exchange.windows.to_binding;
        // The end of the stream is behind its unread data, but a write fails at once. A pong that nobody has asked for is ignored.
        let probe = || {
            if self.exchange.may_pause && self.role == Role::Client {
                return false;
            }
            self.pong.lock().get_or_insert_default();
            self.has_pong.notify_one();
            self.has_other_ended.load(Ordering::Relaxed)
        };
        while mailbox.bytes() > bytes {
            if unless_stalled(mailbox.shrunk.notified(), probe).await.is_none() {
                count_stalled(&self.exchange.all.router);
                self.exchange.tell(Step::Stalled, &[]);
                return None;
            }
        }
        Some(())
    }

    /// Writes the binding's messages, and then its end.
    async fn send(&self, mut inbox: Inbox) -> Option<()> {
        while let Some(FromBinding::Frames(frames)) = inbox.recv().await {
            self.write(&frames).await?;
            let bytes = frames.len() + OVERHEAD_BYTES;
            let unsent = self.exchange.windows.unsent_bytes.fetch_sub(bytes, Ordering::AcqRel);
            if (unsent - bytes + 1..=unsent).contains(&WINDOW_BYTES) {
                self.exchange.tell(Step::Writable, &[]);
            }
        }
        match self.role {
            // The Java client ignores a close frame, and the other server may pass it on.
            Role::Server => _ = self.writer.lock().await.shutdown().await,
            Role::Client => self.write_control(Control::Close, &[]).await?,
        }
        Some(())
    }

    async fn send_pongs(&self) -> Option<Infallible> {
        loop {
            self.has_pong.notified().await;
            let Some(payload) = self.pong.lock().take() else { continue };
            self.write_control(Control::Pong, &payload).await?;
        }
    }

    async fn write_control(&self, control: Control, payload: &[u8]) -> Option<()> {
        let mut frame = Vec::new();
        frames::append(OpCode::Control(control), payload, &mut frame);
        let written = self.write(&frame).await;
        self.has_sent_close.fetch_or(control == Control::Close, Ordering::Relaxed);
        written
    }

    /// An error discards the frames. The other direction then ends too, once it has passed on the last messages.
    async fn write(&self, frames: &[u8]) -> Option<()> {
        let mut writer = self.writer.lock().await;
        let masked = (self.role == Role::Client).then(|| frames::masked(frames));
        let mut rest = masked.as_deref().unwrap_or(frames);
        let may_pause = self.exchange.may_pause && self.role == Role::Server;
        let has_ended = || {
            (!may_pause && self.exchange.windows.to_binding.is_closed())
                || self.has_other_ended.load(Ordering::Relaxed)
        };
        while !rest.is_empty() && !self.has_sent_close.load(Ordering::Relaxed) {
            let Ok(length @ 1..) = unless_stalled(writer.write(rest), has_ended).await? else {
                self.has_other_ended.store(true, Ordering::Relaxed);
                break;
            };
            rest = &rest[length..];
        }
        Some(())
    }

    /// Serves [`Exchanges::hang_up`](super::Exchanges::hang_up).
    async fn end_after_backlog(&self) -> Infallible {
        let Self { exchange, received_bytes, .. } = self;
        exchange.windows.hang_up.notified().await;
        if let Some((flush, limit)) = &exchange.flush {
            flush.request(*limit);
        }
        let mut backlog_end = BacklogEnd::default();
        received_bytes.store(0, Ordering::Relaxed);
        loop {
            sleep(PERIOD).await;
            let is_blocked = exchange.windows.to_binding.bytes() > WINDOW_BYTES / 2;
            let awaits_owner = exchange.flush.as_ref().is_some_and(|(flush, _)| flush.is_pending());
            if backlog_end
                .is_over_after(received_bytes.swap(0, Ordering::Relaxed), is_blocked || awaits_owner)
            {
                break;
            }
        }
        // The owner may take long to close its side.
        exchange.close();
        std::future::pending().await
    }
}

/// Waits for `progress`: for [`STALL_TIME`], and after that until `has_ended`.
async fn unless_stalled<T>(progress: impl Future<Output = T>, has_ended: impl Fn() -> bool) -> Option<T> {
    let mut progress = std::pin::pin!(progress);
    let mut result = timeout(STALL_TIME, &mut progress).await;
    while result.is_err() && !has_ended() {
        result = timeout(CHECK_PAUSE, &mut progress).await;
    }
    result.ok()
}
