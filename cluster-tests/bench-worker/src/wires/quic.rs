//! One quinn stream in each direction, with roomcast's flow control windows and quinn's own packetization. A batch is one write.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    ClientConfig, Endpoint, EndpointConfig, RecvStream, SendStream, ServerConfig, TokioRuntime,
    TransportConfig,
};
use rcgen::{CertificateParams, KeyPair, PKCS_ED25519};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::PrivatePkcs8KeyDer;
use socket2::SockRef;

use super::{Place, Sink, Wire};
use crate::Outcome;
use crate::message::{Cutter, Message};

/// The PKCS #8 prefix of a 32-byte Ed25519 key (RFC 8410, section 7).
const PKCS8: [u8; 16] = *b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
const NAME: &str = "bench";

pub(crate) struct Quic {
    stream: SendStream,
    buffer: Vec<u8>,
    _endpoint: Endpoint,
}

impl Wire for Quic {
    async fn open(place: Place, sink: Sink) -> Outcome<Self> {
        let (stream, from, endpoint);
        if place.emits {
            endpoint = start(place.address)?;
            let connection = endpoint.accept().await.ok_or("the endpoint is closed")?.await?;
            (stream, from) = connection.accept_bi().await?;
        } else {
            endpoint = start(place.receiver_address())?;
            let connection = endpoint.connect(place.address, NAME)?.await?;
            let (mut to, back) = connection.open_bi().await?;
            // The peer sees a stream only once it carries data.
            to.write_all(&Message { word: 0, bytes: 64 }.encode()).await?;
            (stream, from) = (to, back);
        }
        tokio::spawn(read(from, sink));
        Ok(Self { stream, buffer: Vec::new(), _endpoint: endpoint })
    }

    async fn send(&mut self, messages: &[Message]) -> Outcome<()> {
        self.buffer.clear();
        messages.iter().for_each(|message| message.write(&mut self.buffer));
        Ok(self.stream.write_all(&self.buffer).await?)
    }
}

async fn read(mut from: RecvStream, sink: Sink) -> Outcome<()> {
    let mut chunks: [Bytes; 32] = Default::default();
    let mut cutter = Cutter::default();
    while let Some(read) = from.read_chunks(&mut chunks).await? {
        for chunk in &chunks[..read] {
            cutter.feed(chunk, &*sink)?;
        }
    }
    Ok(())
}

fn start(own: SocketAddr) -> Outcome<Endpoint> {
    // Both sides have the same key, and so trust the same certificate. The key protects nothing.
    let key = [PKCS8.as_slice(), &[7; 32]].concat();
    let key = PrivatePkcs8KeyDer::from(key);
    let pair = KeyPair::from_pkcs8_der_and_sign_algo(&key, &PKCS_ED25519)?;
    let certificate = CertificateParams::new([NAME.to_owned()])?.self_signed(&pair)?.der().clone();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate.clone())?;
    #[expect(deprecated, reason = "roomcast has the same")]
    let ring = ring::default_provider();
    let cipher_suites = vec![ring::cipher_suite::TLS13_AES_128_GCM_SHA256];
    let provider = Arc::new(CryptoProvider { cipher_suites, ..ring });
    let server = rustls::ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key.into())?;
    let client = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let mut server = ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(server)?));
    let mut client = ClientConfig::new(Arc::new(QuicClientConfig::try_from(client)?));
    server.transport_config(transport());
    client.transport_config(transport());

    let socket = UdpSocket::bind(own)?;
    SockRef::from(&socket).set_recv_buffer_size(4 << 20)?;
    SockRef::from(&socket).set_send_buffer_size(4 << 20)?;
    let runtime = Arc::new(TokioRuntime);
    let mut endpoint = Endpoint::new(EndpointConfig::default(), Some(server), socket, runtime)?;
    endpoint.set_default_client_config(client);
    Ok(endpoint)
}

fn transport() -> Arc<TransportConfig> {
    let mut transport = TransportConfig::default();
    transport
        .keep_alive_interval(Some(Duration::from_secs(1)))
        .receive_window((5_u32 << 20).into())
        .stream_receive_window((4_u32 << 20).into())
        .send_window(4 << 20)
        .initial_rtt(Duration::from_millis(10));
    Arc::new(transport)
}
