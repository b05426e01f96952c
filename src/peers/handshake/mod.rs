//! The connection handshake: TLS, then one [`Hello`] in each direction. No other frame is handled until the peer's hello is validated.

use std::net::SocketAddr;

use quinn::{ConnectError, Connecting, Connection, Incoming};
use tokio::time::{Instant, timeout_at};

use crate::base::domain::Domain;
use crate::base::ids::{Incarnation, NodeId};
use crate::peers::LinkError;
use crate::peers::close::{CloseCode, connection_error};
use crate::peers::frame_reader::FrameReader;
use crate::peers::tiebreak::Dialled;
use crate::quic::stream::OutStream;
use crate::quic::tls::{self, ClusterName};
use crate::quic::wire::extensions::{self, Extensions};
use crate::quic::wire::{
    FrameLimits, Header, Hello, MAX_HEADER_BYTES, PROTOCOL, Refusal, RefusalKind, decode_header,
    encode_header,
};

/// The identity of a server, from its [`Hello`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ServerIdentity {
    pub(crate) cluster: ClusterName,
    pub(crate) id: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) advertise: SocketAddr,
    pub(crate) nonce: u64,
    /// Whether it is an emitter, which is not a member of the cluster.
    pub(crate) is_emitter: bool,
    pub(crate) domain: Option<Domain>,
}

/// A connection after the handshake.
pub(crate) struct Established {
    pub(crate) conn: Connection,
    pub(crate) send: OutStream,
    pub(crate) reader: FrameReader,
    pub(crate) theirs: ServerIdentity,
    /// The protocol extensions that the peer supports.
    pub(crate) extensions: Extensions,
    pub(crate) dialled: Dialled,
}

/// Performs the handshake on an outgoing connection. A connection that `is_for_forwarding` is not a link: see
/// [`Extension::Forwarding`](crate::quic::wire::extensions::Extension::Forwarding).
pub(crate) async fn initiate(
    connecting: Result<Connecting, ConnectError>,
    own: &ServerIdentity,
    limits: FrameLimits,
    is_for_forwarding: bool,
) -> Result<Established, LinkError> {
    let connecting = connecting.map_err(|error| LinkError::Lost(error.to_string()))?;
    let conn = connecting.await.map_err(|error| connection_error(&error))?;
    let (send, recv) = conn.open_bi().await.map_err(|error| connection_error(&error))?;
    let mut send = OutStream::from(send);
    send_hello(&mut send, own, is_for_forwarding).await?;
    let mut reader = FrameReader::new(recv, limits);
    let received = match read_hello(&mut reader, own, conn.remote_address()).await {
        Ok((theirs, _)) if theirs.is_emitter => {
            Err(LinkError::Violation("an emitter does not accept connections".into()))
        }
        received => received,
    };
    let close = |error: &LinkError| CloseCode::Refused.close(&conn, &error.to_string());
    let (theirs, extensions) = received.inspect_err(close)?;
    Ok(Established {
        conn,
        send,
        reader,
        theirs,
        extensions,
        dialled: Dialled { by_us: true, nonce: own.nonce },
    })
}

/// Performs the first half of the handshake on an incoming connection. The peer's hello must arrive before `deadline`. The caller then
/// responds with [`Established::welcome`] or [`Established::refuse`].
pub(crate) async fn accept(
    incoming: Incoming,
    own: &ServerIdentity,
    limits: FrameLimits,
    deadline: Instant,
) -> Result<Established, LinkError> {
    let connecting = incoming.accept().map_err(|error| connection_error(&error))?;
    let conn = connecting.await.map_err(|error| connection_error(&error))?;
    let close = |error: &LinkError| CloseCode::Refused.close(&conn, &error.to_string());
    let verified = tls::verify_peer_name(&conn, &own.cluster);
    verified.map_err(|error| LinkError::Tls(error.to_string())).inspect_err(close)?;
    let hello = async {
        let (send, recv) = conn.accept_bi().await.map_err(|error| connection_error(&error))?;
        let mut reader = FrameReader::new(recv, limits);
        let theirs = read_hello(&mut reader, own, conn.remote_address()).await;
        Ok::<_, LinkError>((OutStream::from(send), reader, theirs))
    };
    let timed_out = |_| LinkError::Lost("the other server did not send its hello in time".into());
    let received = timeout_at(deadline, hello).await.map_err(timed_out).inspect_err(close)?;
    let (mut send, reader, theirs) = received?;
    match theirs {
        Ok((theirs, extensions)) => {
            let dialled = Dialled { by_us: false, nonce: theirs.nonce };
            Ok(Established { conn, send, reader, theirs, extensions, dialled })
        }
        Err(error) => {
            refuse(&conn, &mut send, &error).await;
            Err(error)
        }
    }
}

impl Established {
    /// Accepts an incoming connection.
    pub(crate) async fn welcome(&mut self, own: &ServerIdentity) -> Result<(), LinkError> {
        send_hello(&mut self.send, own, false).await
    }

    /// Refuses an incoming connection, with a reason that the other side can log.
    pub(crate) async fn refuse(mut self, error: &LinkError) {
        refuse(&self.conn, &mut self.send, error).await;
    }
}

async fn refuse(conn: &Connection, send: &mut OutStream, error: &LinkError) {
    let kind = match error {
        LinkError::Own => RefusalKind::Own,
        LinkError::Stale { known, .. } => RefusalKind::Stale { newer: known.0 },
        LinkError::Duplicate => RefusalKind::Duplicate,
        LinkError::Stopping => RefusalKind::Stopping,
        _ => RefusalKind::Other,
    };
    let text: String = error.to_string().chars().take(200).collect();
    let mut frame = Vec::new();
    if encode_header(&Header::Refused(Refusal { kind, text: &text }), 0, &mut frame).is_ok()
        && send.write_all(&frame).await.is_ok()
        && send.finish().is_ok()
    {
        // The other side closes the connection when it has read the reason. Closing it earlier could truncate the reason.
        let _ = tokio::time::timeout(std::time::Duration::from_secs(1), conn.closed()).await;
    }
    CloseCode::Refused.close(conn, &text);
}

async fn send_hello(
    send: &mut OutStream,
    own: &ServerIdentity,
    is_for_forwarding: bool,
) -> Result<(), LinkError> {
    let advertise = own.advertise.to_string();
    let hello = Hello {
        protocol: PROTOCOL,
        cluster: own.cluster.as_str(),
        node: own.id.as_str(),
        incarnation: own.incarnation.0,
        nonce: own.nonce,
        advertise: &advertise,
        is_emitter: own.is_emitter,
    };
    let (mut frame, extensions) = (Vec::new(), extensions::encode(is_for_forwarding, own.domain.as_ref()));
    encode_header(&Header::Hello(hello), extensions.len(), &mut frame)?;
    frame.extend_from_slice(&extensions);
    send.write_all(&frame).await.map_err(|error| LinkError::Lost(error.to_string()))
}

async fn read_hello(
    reader: &mut FrameReader,
    own: &ServerIdentity,
    remote: SocketAddr,
) -> Result<(ServerIdentity, Extensions), LinkError> {
    // A hello is small. This lower limit keeps processes outside the cluster from exhausting memory with a large frame.
    let limits = reader.limits;
    reader.limits.max_frame_bytes = limits.max_frame_bytes.min(MAX_HEADER_BYTES);
    let frame = reader.frame().await;
    reader.limits = limits;
    decode_hello(&frame?, own, remote)
}

/// Decodes the first frame of a connection, given without its length field.
pub(crate) fn decode_hello(
    frame: &[u8],
    own: &ServerIdentity,
    remote: SocketAddr,
) -> Result<(ServerIdentity, Extensions), LinkError> {
    let (header, used) = decode_header(frame)?;
    match header {
        Header::Hello(hello) => {
            let identity = check_hello(&hello, own, remote)?;
            let extensions = extensions::decode(&frame[used..])?;
            if !extensions.has_required() {
                let version = if extensions.version.is_empty() { "0.1.0".into() } else { extensions.version };
                return Err(LinkError::TooOld { version });
            }
            Ok((ServerIdentity { domain: extensions.domain.clone(), ..identity }, extensions))
        }
        Header::Refused(refusal) => Err(match refusal.kind {
            RefusalKind::Own => LinkError::Own,
            RefusalKind::Stale { newer } => LinkError::Replaced { newer: Incarnation(newer) },
            RefusalKind::Duplicate => LinkError::Duplicate,
            RefusalKind::Stopping => LinkError::Left,
            _ => LinkError::refused(&refusal.text.chars().take(256).collect::<String>()),
        }),
        _ => Err(LinkError::Violation("the first frame is not a hello".into())),
    }
}

fn check_hello(
    hello: &Hello<'_>,
    own: &ServerIdentity,
    remote: SocketAddr,
) -> Result<ServerIdentity, LinkError> {
    if hello.protocol != PROTOCOL {
        return Err(LinkError::Protocol { ours: PROTOCOL, theirs: hello.protocol });
    }
    if hello.cluster != own.cluster.as_str() {
        return Err(LinkError::Cluster { ours: own.cluster.to_string(), theirs: hello.cluster.to_owned() });
    }
    let id = NodeId::new(hello.node).map_err(|error| LinkError::Violation(error.to_string()))?;
    let incarnation = Incarnation(hello.incarnation);
    if id == own.id && incarnation == own.incarnation {
        return Err(LinkError::Own);
    }
    let mut advertise: SocketAddr = hello
        .advertise
        .parse()
        .map_err(|_| LinkError::Violation(format!("invalid address {:?}", hello.advertise)))?;
    if advertise.ip().is_unspecified() {
        advertise.set_ip(remote.ip());
    }
    let cluster = own.cluster.clone();
    Ok(ServerIdentity {
        cluster,
        id,
        incarnation,
        advertise,
        nonce: hello.nonce,
        is_emitter: hello.is_emitter,
        domain: None,
    })
}

#[cfg(test)]
mod tests;
