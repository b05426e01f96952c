//! Rooms without Socket.IO: a chat over plain TCP, with one message per line. Connect with `nc 127.0.0.1 4001`.
//! `/join lobby` joins a room. Any other line is sent to the rooms that you have joined, on all servers.
//!
//! The configuration comes from the environment, as for `hello`. `LINES` is the listen address for clients.

use std::error::Error;

use roomcast::{Namespace, Node};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

/// Send queue capacity per client, in messages. Further messages to a slow client are dropped.
const QUEUE: usize = 1024;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let node = Node::from_env()?.start().await?;
    let chat = node.namespace("/lines")?;
    let addr = std::env::var("LINES").ok().filter(|addr| !addr.is_empty());
    let addr = addr.unwrap_or_else(|| "127.0.0.1:4001".to_owned());
    let listener = TcpListener::bind(&addr).await?;
    println!("{}: nc {}", node.id(), listener.local_addr()?.to_string().replace(':', " "));
    loop {
        let (stream, _) = listener.accept().await?;
        tokio::spawn(serve(stream, chat.clone()));
    }
}

async fn serve(mut stream: TcpStream, chat: Namespace) -> std::io::Result<()> {
    let (read, mut write) = stream.split();
    let mut lines = BufReader::new(read).lines();
    let (queue, mut queued) = mpsc::channel(QUEUE);
    // The callback runs on the delivery path, so it must not block.
    let client = chat.connect(move |message| drop(queue.try_send(message)));
    loop {
        tokio::select! {
            Some(message) = queued.recv() => {
                write.write_all(&message).await?;
                write.write_all(b"\n").await?;
            }
            line = lines.next_line() => {
                let Some(line) = line? else { return Ok(()) };
                let result = match line.strip_prefix("/join ") {
                    Some(room) => client.join(room).map_err(|error| error.to_string()),
                    None => {
                        let rooms = client.rooms();
                        let rooms: Vec<&str> = rooms.iter().map(|room| &**room).collect();
                        if rooms.is_empty() {
                            Err("join a room first: /join lobby".to_owned())
                        } else {
                            client.to(&rooms).emit(line).map(drop).map_err(|error| error.to_string())
                        }
                    }
                };
                if let Err(error) = result {
                    write.write_all(format!("! {error}\n").as_bytes()).await?;
                }
            }
        }
    }
}
