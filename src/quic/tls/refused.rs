//! Translates TLS handshake failures into actionable messages that are the same on both sides of the connection.

use anyhow::Context;
use quinn::{Connection, ConnectionError};
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;

use super::ClusterName;

/// One side's certificate was not issued by an authority that the other side trusts.
pub(super) const OTHER_SECRET: &str = "the other server has another cluster secret (or certificate authority): set the same ROOMCAST_SECRET \
     on both. While rotating the secret, put the other one in ROOMCAST_ALSO_ACCEPT. If the servers belong to different clusters, the seeds of one \
     point to the other: correct ROOMCAST_SEEDS";
/// The authority is trusted, but the certificate names another cluster.
pub(super) const OTHER_CLUSTER: &str = "the other server has the same secret but a different cluster name: give both the same name, or different secrets";
/// A certificate has expired or is not valid yet.
pub(super) const EXPIRED: &str = "one server's certificate has expired or is not valid yet: compare the clocks of both machines, then check \
     whether its server still renews it";
pub(super) const NO_CERTIFICATE: &str = "the other side sent no certificate, so it is not a roomcast server";
pub(crate) const OTHER_PROTOCOL: &str = "the other side speaks a different protocol: it is not a roomcast server, or runs an incompatible version";

/// The maximum number of characters shown from a peer-supplied text.
const MAX_TEXT: usize = 200;
/// The TLS alert for a trusted certificate with another name.
const BAD_CERTIFICATE: u64 = 42;
/// The TLS alert for a certificate that the acceptor has withheld.
const ACCESS_DENIED: u64 = 49;

/// Verifies that a dialler's certificate is for this cluster. The handshake itself verifies the acceptor's certificate.
pub(crate) fn verify_peer_name(connection: &Connection, cluster: &ClusterName) -> anyhow::Result<()> {
    let chain =
        connection.peer_identity().and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
    let chain = chain.unwrap_or_default();
    let cert = ParsedCertificate::try_from(chain.first().context(NO_CERTIFICATE)?)?;
    verify_server_name(&cert, &ServerName::try_from(cluster.server_name())?).context(OTHER_CLUSTER)
}

/// Why TLS rejected a connection, worded the same on both sides. `None` if the connection closed for another reason.
///
/// An acceptor learns the reason when it accepts. A dialler may learn it only after its dial has succeeded, because in TLS 1.3 the acceptor
/// verifies the dialler's certificate last (RFC 8446, section 4.4). The dialler therefore considers a link up only when the acceptor's
/// first bytes arrive.
pub(crate) fn explain(error: &ConnectionError) -> Option<String> {
    let (alert, text) = alert(error)?;
    // The alerts of RFC 8446, section 6, as rustls uses them.
    let reason = match alert {
        // All derived authorities have the same subject, so a different secret shows up as a bad signature: `decrypt_error`.
        48 | 51 => OTHER_SECRET,
        BAD_CERTIFICATE => OTHER_CLUSTER,
        45 => EXPIRED,
        116 => NO_CERTIFICATE,
        120 => OTHER_PROTOCOL,
        _ => return Some(format!("the TLS handshake failed: alert {alert}: {}", printable(&text))),
    };
    Some(reason.to_owned())
}

/// The cluster names of this side and of the other, if TLS rejected a connection because they differ. On an acceptor, they are the word of
/// an unauthenticated peer.
pub(crate) fn cluster_names(error: &ConnectionError) -> Option<[ClusterName; 2]> {
    let (_, text) = alert(error).filter(|(alert, _)| *alert == BAD_CERTIFICATE)?;
    // QUIC passes on only the text of the dialler's error, which quotes the expected name and then those of the certificate.
    let mut names = text.split('"').filter_map(ClusterName::of_server_name);
    let (dialler, acceptor) = (names.next()?, names.next()?);
    let is_dialler = matches!(error, ConnectionError::TransportError(_));
    Some(if is_dialler { [dialler, acceptor] } else { [acceptor, dialler] })
}

/// Whether the acceptor has rejected a connection because its process runs the dialler's cluster on another port.
pub(crate) fn is_for_neighbour(error: &ConnectionError) -> bool {
    alert(error).is_some_and(|(alert, _)| alert == ACCESS_DENIED)
}

/// Extracts the TLS alert from a QUIC error code (RFC 9001, section 4.8), with its text.
fn alert(error: &ConnectionError) -> Option<(u64, String)> {
    let (code, text) = match error {
        ConnectionError::TransportError(error) => (error.code, error.reason.clone()),
        ConnectionError::ConnectionClosed(close) => {
            (close.error_code, String::from_utf8_lossy(&close.reason).into_owned())
        }
        _ => return None,
    };
    Some((u64::from(code).checked_sub(0x100).filter(|alert| *alert < 0x100)?, text))
}

/// Truncates a text and replaces its control characters, because it may come from an unauthenticated peer.
fn printable(text: &str) -> String {
    text.chars().take(MAX_TEXT).map(|c| if c.is_control() { '?' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use quinn::TransportErrorCode;

    use super::*;
    use crate::quic::wire::recorded::Recording;

    #[test]
    fn untrusted_text_is_truncated_and_sanitized() {
        let closed = |code: TransportErrorCode, reason: String| {
            let (error_code, reason) = (code, reason.into_bytes().into());
            explain(&ConnectionError::ConnectionClosed(quinn::ConnectionClose {
                error_code,
                frame_type: None,
                reason,
            }))
        };
        let text =
            closed(TransportErrorCode::crypto(80), format!("a\n\x1b[31m{}", "b".repeat(5000))).unwrap();
        assert!(
            text.ends_with(&"b".repeat(50)) && text.contains("alert 80: a??[31mbbb") && text.len() < 250,
            "{text}"
        );
        assert_eq!(closed(TransportErrorCode::PROTOCOL_VIOLATION, String::new()), None);
        assert_eq!(explain(&ConnectionError::TimedOut), None);
    }

    #[test]
    fn the_alerts_between_clusters_match_the_released_bytes() {
        let mut recording = Recording::of("alert");
        recording.check_body("other cluster", &BAD_CERTIFICATE);
        recording.check_body("neighbour", &ACCESS_DENIED);
    }
}
