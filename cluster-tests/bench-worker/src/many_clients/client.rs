//! A minimal Socket.IO client over a WebSocket, which only counts its messages.

use std::cell::Cell;
use std::rc::Rc;

use futures_util::{SinkExt, StreamExt};
use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::{WebSocketStream, client_async_with_config};

use crate::balancer::{Balancer, Target};
use crate::{DEADLINE, Outcome};

/// The default of 128 KiB would take 2 GiB for 15,000 clients.
const READ_BUFFER_BYTES: usize = 1024;

type Socket = WebSocketStream<TcpStream>;

/// Counts the deliveries to all clients.
#[derive(Default)]
pub(super) struct Progress {
    delivered: Cell<usize>,
    /// The count that [`Self::reach`] waits for.
    target: Cell<usize>,
    reached: Notify,
}

impl Progress {
    /// Waits for this many deliveries since the start.
    pub(super) async fn reach(&self, target: usize) -> Outcome<()> {
        self.target.set(target);
        while self.delivered.get() < target {
            if timeout(DEADLINE, self.reached.notified()).await.is_err() {
                return Err(format!("only {} of {target} deliveries arrived", self.delivered.get()).into());
            }
        }
        Ok(())
    }

    fn count(&self) {
        self.delivered.set(self.delivered.get() + 1);
        if self.delivered.get() == self.target.get() {
            self.reached.notify_one();
        }
    }
}

/// A connected client in the room of its user.
pub(super) struct Client {
    /// The number of messages that were addressed to it.
    pub(super) expected: usize,
    pub(super) is_forwarded: bool,
    outgoing: mpsc::UnboundedSender<String>,
    /// Returns the number of messages that it received.
    task: JoinHandle<Outcome<usize>>,
}

impl Client {
    /// Connects, and joins the room of the user.
    pub(super) async fn connect(balancer: &Balancer, user: usize, progress: &Rc<Progress>) -> Outcome<Self> {
        let Target { server, path, is_upgrade, is_forwarded } = balancer.handshake(user, "40").await?;
        let stream = TcpStream::connect(server).await?;
        stream.set_nodelay(true)?;
        let url = format!("ws://{server}{path}");
        let config = WebSocketConfig::default().read_buffer_size(READ_BUFFER_BYTES);
        let (mut socket, _) = client_async_with_config(url, stream, Some(config)).await?;
        if is_upgrade {
            socket.send(Message::text("2probe")).await?;
            expect(&mut socket, "3probe").await?;
            socket.send(Message::text("5")).await?;
        } else {
            expect(&mut socket, "0").await?;
            socket.send(Message::text("40")).await?;
            expect(&mut socket, r#"42["ready""#).await?;
        }
        socket.send(Message::text(format!(r#"420["join","user-{user}"]"#))).await?;
        expect(&mut socket, "430").await?;
        let (outgoing, queued) = mpsc::unbounded_channel();
        Ok(Self {
            expected: 0,
            is_forwarded,
            outgoing,
            task: spawn_local(run(socket, queued, Rc::clone(progress))),
        })
    }

    pub(super) fn send(&self, packet: String) -> Outcome<()> {
        self.outgoing.send(packet).map_err(|_| "a client was disconnected".into())
    }

    /// Starts the closing handshake at once. The future waits for its end, and fails on a lost, repeated or misrouted message.
    pub(super) fn close(self) -> impl Future<Output = Outcome<()>> {
        let Self { expected, outgoing, task, .. } = self;
        drop(outgoing);
        async move {
            match task.await?? {
                received if received == expected => Ok(()),
                received => Err(format!("a client received {received} messages, expected {expected}").into()),
            }
        }
    }
}

/// Skips packets until one has this prefix.
async fn expect(socket: &mut Socket, prefix: &str) -> Outcome<()> {
    loop {
        let message = socket.next().await.ok_or("a server disconnected a client")??;
        match message.to_text()? {
            // socketioxide sends its first ping at once.
            "2" => socket.send(Message::text("3")).await?,
            packet if packet.starts_with(prefix) => return Ok(()),
            _ => {}
        }
    }
}

async fn run(
    mut socket: Socket,
    mut queued: mpsc::UnboundedReceiver<String>,
    progress: Rc<Progress>,
) -> Outcome<usize> {
    let mut received = 0;
    loop {
        tokio::select! {
            message = socket.next() => match message.ok_or("a server disconnected a client")??.to_text()? {
                "2" => socket.send(Message::text("3")).await?,
                packet if packet.starts_with(r#"42["said""#) => {
                    received += 1;
                    progress.count();
                }
                _ => {}
            },
            packet = queued.recv() => match packet {
                Some(packet) => socket.send(Message::text(packet)).await?,
                None => break,
            },
        }
    }
    socket.close(None).await?;
    // socketioxide may end the connection without a Close frame.
    while let Some(Ok(_)) = socket.next().await {}
    Ok(received)
}
