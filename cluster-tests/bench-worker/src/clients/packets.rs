//! Packet transport between a client and its server, over a WebSocket or long-polling.

use futures_util::{SinkExt, StreamExt};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::{WebSocketStream, client_async_with_config};

use crate::Outcome;

/// Separates two packets in one body.
pub(crate) const SEPARATOR: char = '\x1e';
/// tungstenite zeroes its buffer before each read, and the default has 128 KiB.
const READ_BUFFER_BYTES: usize = 4096;

/// Both directions. The connection ends when `to` is dropped.
pub(super) struct Packets {
    pub(super) to: mpsc::UnboundedSender<String>,
    pub(super) from: mpsc::UnboundedReceiver<String>,
}

impl Packets {
    /// Opens a session on the server at `own`, both `host:port`; all requests for it go to `via`.
    pub(super) async fn connect(own: &str, via: &str, polling: bool) -> Outcome<Self> {
        let id = Http::connect(own).await?.open_session().await?;
        let ((to, told), (tell, from)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        if polling {
            let (reader, writer) = (Http::connect(via).await?, Http::connect(via).await?);
            tokio::spawn(poll(reader, id.clone(), to.clone().downgrade(), tell));
            tokio::spawn(post(writer, id, told));
        } else {
            let stream = TcpStream::connect(via).await?;
            stream.set_nodelay(true)?;
            let url = format!("ws://{via}/socket.io/?EIO=4&transport=websocket&sid={id}");
            let config = WebSocketConfig::default().read_buffer_size(READ_BUFFER_BYTES);
            let (mut socket, _) = client_async_with_config(url, stream, Some(config)).await?;
            socket.send(Message::text("2probe")).await?;
            while socket.next().await.ok_or("a server does not upgrade")?? != Message::text("3probe") {}
            socket.send(Message::text("5")).await?;
            tokio::spawn(run(socket, told, tell));
        }
        Ok(Self { to, from })
    }
}

async fn run(
    mut socket: WebSocketStream<TcpStream>,
    mut told: mpsc::UnboundedReceiver<String>,
    tell: mpsc::UnboundedSender<String>,
) -> Outcome<()> {
    loop {
        tokio::select! {
            packet = socket.next() => match packet {
                Some(Ok(Message::Text(text))) if text == "2" => socket.send(Message::text("3")).await?,
                Some(Ok(Message::Text(text))) => tell.send(text.to_string())?,
                Some(Ok(_)) => {}
                Some(Err(error)) => return Err(error.into()),
                None => return Ok(()),
            },
            packet = told.recv() => match packet {
                Some(packet) => socket.send(Message::text(packet)).await?,
                None => return Ok(()),
            },
        }
    }
}

async fn poll(
    mut http: Http,
    id: String,
    to: mpsc::WeakUnboundedSender<String>,
    tell: mpsc::UnboundedSender<String>,
) -> Outcome<()> {
    loop {
        let body = http.ask("GET", &id, "").await?;
        for packet in body.split(SEPARATOR) {
            match packet {
                "2" => to.upgrade().ok_or("the client has ended")?.send("3".to_owned())?,
                packet => tell.send(packet.to_owned())?,
            }
        }
    }
}

async fn post(mut http: Http, id: String, mut told: mpsc::UnboundedReceiver<String>) -> Outcome<()> {
    while let Some(mut body) = told.recv().await {
        // Batch all queued packets, as the official client does.
        while let Ok(packet) = told.try_recv() {
            body.push(SEPARATOR);
            body.push_str(&packet);
        }
        http.ask("POST", &id, &body).await?;
    }
    Ok(())
}

/// A keep-alive connection for sequential requests.
pub(crate) struct Http(BufReader<TcpStream>, String);

impl Http {
    pub(crate) async fn connect(host: &str) -> Outcome<Self> {
        let stream = TcpStream::connect(host).await?;
        stream.set_nodelay(true)?;
        Ok(Self(BufReader::new(stream), host.to_owned()))
    }

    /// Returns the id of a new long-polling session.
    pub(crate) async fn open_session(&mut self) -> Outcome<String> {
        let opened = self.ask("GET", "", "").await?;
        Ok(opened.split('"').nth(3).ok_or("a server opened no session")?.to_owned())
    }

    /// Returns the response body.
    pub(crate) async fn ask(&mut self, method: &str, id: &str, body: &str) -> Outcome<String> {
        let Self(stream, host) = self;
        let session = if id.is_empty() { String::new() } else { format!("&sid={id}") };
        let request = format!(
            "{method} /socket.io/?EIO=4&transport=polling{session} HTTP/1.1\r\nHost: {host}\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes()).await?;
        let (mut head, mut length) = (String::new(), 0);
        loop {
            let from = head.len();
            if stream.read_line(&mut head).await? == 0 {
                return Err("a server ended a connection".into());
            }
            let line = head[from..].trim_end();
            if line.is_empty() {
                break;
            }
            if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
                length = value.trim().parse()?;
            }
        }
        let mut body = vec![0; length];
        stream.read_exact(&mut body).await?;
        if head.to_ascii_lowercase().contains("transfer-encoding: chunked") {
            body = read_chunks(stream).await?;
        }
        let is_fine = head.starts_with("HTTP/1.1 200");
        if is_fine { Ok(String::from_utf8(body)?) } else { Err(format!("a server answered {head}").into()) }
    }
}

/// Reads a body in the chunked transfer coding, as Python's web servers send it.
async fn read_chunks(stream: &mut BufReader<TcpStream>) -> Outcome<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let mut line = String::new();
        stream.read_line(&mut line).await?;
        let length = usize::from_str_radix(line.trim_end(), 16)?;
        let mut chunk = vec![0; length + "\r\n".len()];
        stream.read_exact(&mut chunk).await?;
        if length == 0 {
            return Ok(body);
        }
        body.extend_from_slice(&chunk[..length]);
    }
}
