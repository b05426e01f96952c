//! Handshakes with a peer of an older release, in both directions.

use std::time::Duration;

use super::*;
use crate::quic::endpoint::QuicConfig;
use crate::quic::tls::tests::linked;
use crate::quic::wire::extensions::tests::of_release;

const LIMITS: FrameLimits = FrameLimits { max_frame_bytes: 1 << 20, max_room_bytes: 512 };
const REMEDY: &str =
    "this peer runs roomcast 0.10.0, but 0.11.0 or newer is required: update it to 0.11.0 first";

fn own() -> ServerIdentity {
    ServerIdentity {
        cluster: ClusterName::new("chat").unwrap(),
        id: NodeId::new("new").unwrap(),
        incarnation: Incarnation(1),
        advertise: "127.0.0.1:1".parse().unwrap(),
        nonce: 1,
        is_emitter: false,
        domain: None,
    }
}

fn hello(extensions: &[u8], is_emitter: bool) -> Vec<u8> {
    let hello = Hello {
        protocol: PROTOCOL,
        cluster: "chat",
        node: "old",
        incarnation: 1,
        nonce: 2,
        advertise: "127.0.0.1:2",
        is_emitter,
    };
    let mut frame = Vec::new();
    encode_header(&Header::Hello(hello), extensions.len(), &mut frame).unwrap();
    [&frame, extensions].concat()
}

#[tokio::test(start_paused = true)]
async fn an_older_server_or_emitter_that_dials_is_told_the_remedy() {
    for is_emitter in [false, true] {
        let ([old, new], conns) = linked(&QuicConfig::default()).await;
        let dial = async {
            let connecting = old.quinn().connect(conns[0].remote_address(), &own().cluster.server_name());
            let (mut send, recv) = connecting.unwrap().await.unwrap().open_bi().await.unwrap();
            send.write_all(&hello(&of_release("0.10.0", 25), is_emitter)).await.unwrap();
            read_hello(&mut FrameReader::new(recv, LIMITS), &own(), conns[0].remote_address()).await
        };
        let refuse = async {
            let deadline = Instant::now() + Duration::from_secs(5);
            accept(new.quinn().accept().await.unwrap(), &own(), LIMITS, deadline).await.err().unwrap()
        };
        let (told, error) = tokio::join!(dial, refuse);
        assert_eq!((error.to_string().as_str(), error.is_expected()), (REMEDY, false));
        assert_eq!(told.unwrap_err(), LinkError::Closed(REMEDY.into()));
    }
}

#[tokio::test(start_paused = true)]
async fn an_older_server_that_is_dialled_is_told_the_remedy() {
    let ([new, old], conns) = linked(&QuicConfig::default()).await;
    let own = own();
    let connecting = new.quinn().connect(conns[0].remote_address(), &own.cluster.server_name());
    let welcome = async {
        let conn = old.quinn().accept().await.unwrap().await.unwrap();
        let (mut send, _recv) = conn.accept_bi().await.unwrap();
        send.write_all(&hello(&of_release("0.10.0", 25), false)).await.unwrap();
        connection_error(&conn.closed().await)
    };
    let (dialled, told) = tokio::join!(initiate(connecting, &own, LIMITS, false), welcome);
    assert_eq!(dialled.err().unwrap().to_string(), REMEDY);
    assert_eq!(told, LinkError::Closed(REMEDY.into()));
}

#[test]
fn the_oldest_accepted_release_has_extension_26() {
    let decode = |list: &[u8]| {
        let frame = hello(list, false);
        decode_hello(&frame[crate::quic::wire::LENGTH_BYTES..], &own(), own().advertise).map(drop)
    };
    assert_eq!(decode(&of_release("0.11.0", 26)), Ok(()));
    assert_eq!(decode(&[]), Err(LinkError::TooOld { version: "0.1.0".into() }));
}
