//! A round-robin HTTP load balancer, to put in front of test servers.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// Sends each request to the next running server.
pub(crate) struct Balancer {
    pub(crate) addr: SocketAddr,
    servers: Arc<watch::Sender<Vec<SocketAddr>>>,
}

impl Balancer {
    pub(crate) async fn start(servers: Vec<SocketAddr>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let servers = Arc::new(watch::Sender::new(servers));
        let balancer = Self { addr, servers: Arc::clone(&servers) };
        tokio::spawn(async move {
            for number in 0.. {
                let (client, _) = listener.accept().await.unwrap();
                tokio::spawn(balance(client, number, servers.subscribe()));
            }
        });
        balancer
    }

    /// Replaces the server list. Connections to removed servers are closed.
    pub(crate) fn set_servers(&self, servers: impl IntoIterator<Item = SocketAddr>) {
        self.servers.send_replace(servers.into_iter().collect());
    }
}

async fn balance(
    mut client: TcpStream,
    number: usize,
    mut all: watch::Receiver<Vec<SocketAddr>>,
) -> io::Result<()> {
    let mut headers = read_until(&mut client, b"\r\n\r\n").await?;
    // Disables keep-alive, so that the next request goes to the next server.
    if let Some(at) = find(&headers, b"keep-alive") {
        headers[at..at + 10].copy_from_slice(b"close     ");
    }
    let mut servers = all.borrow().clone();
    let first = number % servers.len();
    servers.rotate_left(first);
    for addr in servers {
        let Ok(mut server) = TcpStream::connect(addr).await else { continue };
        server.write_all(&headers).await?;
        tokio::select! {
            _ = copy_bidirectional(&mut client, &mut server) => {}
            _ = all.wait_for(|all| !all.contains(&addr)) => {}
        }
        break;
    }
    Ok(())
}

/// Reads at least until `end` has been received.
async fn read_until(from: &mut TcpStream, end: &[u8]) -> io::Result<Vec<u8>> {
    let mut read = Vec::new();
    while find(&read, end).is_none() {
        if from.read_buf(&mut read).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(read)
}

fn find(bytes: &[u8], part: &[u8]) -> Option<usize> {
    bytes.windows(part.len()).position(|window| window == part)
}
