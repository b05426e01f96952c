//! Mutual TLS between the servers of a cluster, with certificates derived from the cluster secret.
//!
//! Every server derives the same certificate authority from the [`ClusterSecret`], and uses it to issue itself a short-lived certificate
//! for the name `node.<cluster>.roomcast`. Both sides of a connection present a certificate and verify the other's issuer, validity period
//! and name. Only TLS 1.3 is supported, without resumption or early data, so that every connection is fully verified. PEM files can replace
//! the secret.

pub(crate) mod clusters;
mod refused;
mod secret;
#[cfg(test)]
pub(crate) mod tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use parking_lot::Mutex;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ED25519, SerialNumber, date_time_ymd,
};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::{CryptoProvider, ring as provider};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{CertificateError, RootCertStore};

use clusters::OwnCertificate;
pub(crate) use refused::{OTHER_PROTOCOL, cluster_names, explain, is_for_neighbour, verify_peer_name};
pub(crate) use secret::ClusterName;
pub use secret::{ClusterSecret, SecretError};

/// The ALPN identifier for connections between servers. Its number changes with the format of the first bytes.
const ALPN: &[u8] = b"roomcast/1";
/// The validity period of the certificates that a server issues to itself. They are renewed halfway through it.
const LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// How far a certificate is backdated, so that servers whose clock is behind accept it.
const BACKDATE: Duration = Duration::from_secs(3600);
/// The last second of the year 9999, the latest date that a certificate can hold (RFC 5280, section 4.1.2.5).
const END_OF_TIME: Duration = Duration::from_secs(253_402_300_799);

/// The PEM files for a server whose certificate is not derived from a secret.
#[derive(Clone, Debug)]
pub struct PemFiles {
    /// The certificates of the trusted authorities. There are several while one authority is being rotated to another.
    pub ca: PathBuf,
    /// This server's certificate for `node.<cluster>.roomcast`, valid for client and server authentication, followed by any intermediate
    /// certificates.
    pub cert: PathBuf,
    /// The certificate's private key, unencrypted.
    pub key: PathBuf,
}

/// This server's certificate source and the authorities that it trusts.
pub(crate) struct Identity {
    cluster: ClusterName,
    source: Source,
}

/// Where certificates come from.
enum Source {
    Secret {
        issuer: Box<Issuer<'static, KeyPair>>,
        authorities: Arc<RootCertStore>,
    },
    /// The files, and their contents when they were last valid.
    Files(PemFiles, Mutex<Option<[Vec<u8>; 3]>>),
}

/// The TLS configuration for one certificate, without transport settings.
pub(crate) struct Tls {
    pub(crate) server: quinn::ServerConfig,
    pub(crate) client: quinn::ClientConfig,
    /// When the certificate expires.
    pub(crate) not_after: SystemTime,
}

impl Identity {
    /// Signs certificates with the authority derived from `secret`. The authorities of `also_accepted` are trusted too, so that the secret
    /// can be rotated without downtime.
    pub(crate) fn from_secret(
        cluster: ClusterName,
        secret: &ClusterSecret,
        also_accepted: &[ClusterSecret],
    ) -> anyhow::Result<Self> {
        let issuer = Box::new(Issuer::new(ca_params(), secret.ca_key()?));
        let mut authorities = RootCertStore::empty();
        for secret in std::iter::once(secret).chain(also_accepted) {
            authorities.add(ca_certificate(secret)?)?;
        }
        Ok(Self { cluster, source: Source::Secret { issuer, authorities: Arc::new(authorities) } })
    }

    /// Reads certificate, key and authorities from PEM files.
    pub(crate) fn from_pem_files(cluster: ClusterName, files: PemFiles) -> Self {
        Self { cluster, source: Source::Files(files, Mutex::default()) }
    }

    /// Whether [`renew`](Self::renew) reads files, and so can block.
    pub(crate) fn reads_files(&self) -> bool {
        matches!(self.source, Source::Files(..))
    }

    /// Returns a new certificate if one is due. `not_after` is the expiry time of the current one.
    pub(crate) fn renew(&self, not_after: SystemTime, now: SystemTime) -> anyhow::Result<Option<Tls>> {
        match &self.source {
            Source::Secret { issuer, authorities } => {
                let left = not_after.duration_since(now).unwrap_or_default();
                // A certificate issued while the clock was ahead is not valid yet, so it is replaced.
                if left > LIFETIME / 2 && left <= LIFETIME + BACKDATE {
                    return Ok(None);
                }
                let (chain, key) = sign(issuer, &self.cluster, now)?;
                Tls::new(&self.cluster, chain, key, Arc::clone(authorities), now + LIFETIME).map(Some)
            }
            Source::Files(files, seen) => {
                // Compare contents instead of modification times, because Kubernetes updates a mounted Secret by swapping a symbolic link.
                let [ca, cert, key] = [&files.ca, &files.cert, &files.key]
                    .map(|path| std::fs::read(path).with_context(|| unusable(path)));
                let mut contents = [ca?, cert?, key?];
                // PEM is ASCII. Windows PowerShell writes UTF-16, which adds a zero byte to each character, and a byte-order mark.
                contents.iter_mut().for_each(|pem| pem.retain(|byte| matches!(byte, 1..=127)));
                let mut seen = seen.lock();
                if seen.as_ref() == Some(&contents) {
                    anyhow::ensure!(now < not_after, "{} has expired: replace it", files.cert.display());
                    return Ok(None);
                }
                let tls = self.read(files, &contents, now)?;
                *seen = Some(contents);
                Ok(Some(tls))
            }
        }
    }

    /// Parses new file contents. While only some of the files have been replaced, they do not match, which is an error.
    fn read(&self, files: &PemFiles, [ca, cert, key]: &[Vec<u8>; 3], now: SystemTime) -> anyhow::Result<Tls> {
        let mut authorities = RootCertStore::empty();
        for authority in certificates(ca).with_context(|| unusable(&files.ca))? {
            authorities.add(authority).with_context(|| unusable(&files.ca))?;
        }
        let (authorities, name) = (Arc::new(authorities), self.cluster.server_name());
        let chain = certificates(cert).with_context(|| unusable(&files.cert))?;
        let not_after = check_own(&chain, &authorities, &name, now)
            .with_context(|| format!("{} as {name}", unusable(&files.cert)))?;
        let key = private_key(key).with_context(|| unusable(&files.key))?;
        Tls::new(&self.cluster, chain, key, authorities, not_after).with_context(|| unusable(&files.key))
    }
}

fn unusable(path: &Path) -> String {
    if path.to_string_lossy().contains("-----BEGIN") {
        return "expected the path of a PEM file in ROOMCAST_CERT_CA, ROOMCAST_CERT and ROOMCAST_CERT_KEY, not its text".to_owned();
    }
    format!("{} cannot be used", path.display())
}

/// The parser's errors quote lines of the file, so they are not passed on.
fn private_key(contents: &[u8]) -> anyhow::Result<PrivateKeyDer<'static>> {
    let text = String::from_utf8_lossy(contents);
    PrivateKeyDer::from_pem_slice(contents).map_err(|_| {
        anyhow::anyhow!(if text.contains("BEGIN ENCRYPTED") || text.contains("4,ENCRYPTED") {
            "the key is encrypted: decrypt it with `openssl pkey -in FILE -out NEW_FILE`"
        } else {
            "expected a private key in PEM format"
        })
    })
}

fn certificates(contents: &[u8]) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let found = CertificateDer::pem_slice_iter(contents).collect::<Result<Vec<_>, _>>();
    // The parser's error may quote a key from the same file.
    let found = found.ok().context("it is not valid PEM")?;
    anyhow::ensure!(!found.is_empty(), "there is no certificate in it");
    Ok(found)
}

/// Verifies this server's certificate as its peers will, for both client and server use. Returns its expiry time.
fn check_own(
    chain: &[CertificateDer<'_>],
    authorities: &Arc<RootCertStore>,
    name: &str,
    now: SystemTime,
) -> anyhow::Result<SystemTime> {
    let (cert, intermediates) = chain.split_first().context("there is no certificate")?;
    let (name, provider) = (ServerName::try_from(name)?, crypto_provider());
    let now = UnixTime::since_unix_epoch(now.duration_since(UNIX_EPOCH)?);
    let server = WebPkiServerVerifier::builder_with_provider(Arc::clone(authorities), Arc::clone(&provider))
        .build()?;
    let client = WebPkiClientVerifier::builder_with_provider(Arc::clone(authorities), provider).build()?;
    server.verify_server_cert(cert, intermediates, &name, &[], now)?;
    client.verify_client_cert(cert, intermediates, now)?;
    // The verifier does not expose validity dates, but its expiry error does. Intermediate certificates may expire before the leaf.
    let mut end = UnixTime::since_unix_epoch(END_OF_TIME);
    while let Err(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })) =
        server.verify_server_cert(cert, intermediates, &name, &[], end)
    {
        end = not_after;
    }
    Ok(UNIX_EPOCH + Duration::from_secs(end.as_secs()))
}

impl Tls {
    fn new(
        cluster: &ClusterName,
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        authorities: Arc<RootCertStore>,
        not_after: SystemTime,
    ) -> anyhow::Result<Self> {
        let provider = crypto_provider();
        // The verifier checks the issuer and the validity period. [`verify_peer_name`] checks the name.
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&authorities), Arc::clone(&provider));
        let certified = CertifiedKey::from_der(chain.clone(), key.clone_key(), &provider)?;
        let mut server = rustls::ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier.build()?)
            .with_cert_resolver(Arc::new(OwnCertificate {
                cluster: cluster.clone(),
                key: Arc::new(certified),
            }));
        server.alpn_protocols = vec![ALPN.to_vec()];
        // A resumed session would skip certificate verification.
        server.send_tls13_tickets = 0;
        let mut client = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(authorities)
            .with_client_auth_cert(chain, key)?;
        client.alpn_protocols = vec![ALPN.to_vec()];
        let (server, client) = (QuicServerConfig::try_from(server)?, QuicClientConfig::try_from(client)?);
        Ok(Self {
            server: quinn::ServerConfig::with_crypto(Arc::new(server)),
            client: quinn::ClientConfig::new(Arc::new(client)),
            not_after,
        })
    }
}

/// The cipher suites and key exchange. They are independent of the process-wide default, which the application may have changed.
fn crypto_provider() -> Arc<CryptoProvider> {
    use provider::cipher_suite::*;
    // AES-128 comes first because it is faster: 10 rounds per block instead of 14. The acceptor's preference order decides.
    let cipher_suites =
        vec![TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256];
    #[expect(deprecated, reason = "ring has no key exchange that is safe from quantum computers")]
    let ring = provider::default_provider();
    // With several groups, rustls picks P-384, which doubles the CPU time when many servers start.
    let kx_groups = vec![provider::kx_group::X25519];
    Arc::new(CryptoProvider { cipher_suites, kx_groups, ..ring })
}

/// The CA certificate. All servers generate the same one, because nothing in it depends on the server or the time. It is never sent: only
/// its subject and key matter.
fn ca_certificate(secret: &ClusterSecret) -> anyhow::Result<CertificateDer<'static>> {
    Ok(ca_params().self_signed(&secret.ca_key()?)?.into())
}

fn ca_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, "roomcast cluster CA");
    params.serial_number = Some(SerialNumber::from(1));
    params.not_before = date_time_ymd(2020, 1, 1);
    params.not_after = date_time_ymd(9999, 12, 31);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

/// Generates a key and issues a certificate for it.
fn sign(
    issuer: &Issuer<'static, KeyPair>,
    cluster: &ClusterName,
    now: SystemTime,
) -> anyhow::Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)> {
    let key = KeyPair::generate_for(&PKCS_ED25519)?;
    let mut params = CertificateParams::new([cluster.server_name()])?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, "roomcast node");
    (params.not_before, params.not_after) = ((now - BACKDATE).into(), (now + LIFETIME).into());
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let cert = params.signed_by(&key, issuer)?;
    Ok((vec![cert.into()], PrivatePkcs8KeyDer::from(key.serialize_der()).into()))
}
