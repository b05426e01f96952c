//! Mutual TLS between the servers of a cluster, with certificates that are made from the cluster secret.
//!
//! From the [`ClusterSecret`] every server derives the same certificate authority. With it, each server signs a short-lived
//! certificate for itself, for the name `node.<cluster>.roomcast`. Both sides of a connection show a certificate, and check
//! authority, time and name of the other. There is only TLS 1.3, without resumption and early data, so that every connection is
//! checked in full. PEM files can take the place of the secret.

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
use rustls::version::TLS13;
use rustls::{CertificateError, RootCertStore};

pub(crate) use refused::{OTHER_PROTOCOL, explain, verify_peer_name};
pub(crate) use secret::ClusterName;
pub use secret::{ClusterSecret, SecretError};

/// The application protocol of connections between servers. Its number changes with the format of the first bytes.
const ALPN: &[u8] = b"roomcast/1";
/// How long the certificates that a server signs for itself are valid. They are renewed after half of this time.
const LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// How far the start of a certificate lies in the past, so that servers with a slow clock accept it.
const BACKDATE: Duration = Duration::from_secs(3600);
/// The last second of the year 9999, which is the last date in a certificate (RFC 5280, section 4.1.2.5).
const END_OF_TIME: Duration = Duration::from_secs(253_402_300_799);

/// The PEM files of a server whose certificate is not made from a secret.
#[derive(Clone, Debug)]
pub struct PemFiles {
    /// The certificates of the accepted authorities. There are several while a new authority takes the place of an old one.
    pub ca: PathBuf,
    /// The certificate of this server for `node.<cluster>.roomcast`, valid for client and server authentication, followed by the
    /// certificates between it and the authority.
    pub cert: PathBuf,
    /// The private key of the certificate, not encrypted.
    pub key: PathBuf,
}

/// The certificate of this server, and the authorities that it accepts.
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
    /// Signs certificates with the authority of `secret`. The authorities of `also_accepted` are trusted, too, so that the secret can
    /// be changed without a stop.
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

    /// Returns a new certificate if one is due. `not_after` says when the current one expires.
    pub(crate) fn renew(&self, not_after: SystemTime, now: SystemTime) -> anyhow::Result<Option<Tls>> {
        match &self.source {
            Source::Secret { issuer, authorities } => {
                let left = not_after.duration_since(now).unwrap_or_default();
                // A certificate that was made while the clock was ahead is not valid yet, so it is replaced.
                if left > LIFETIME / 2 && left <= LIFETIME + BACKDATE {
                    return Ok(None);
                }
                let (chain, key) = sign(issuer, &self.cluster, now)?;
                Tls::new(chain, key, Arc::clone(authorities), now + LIFETIME).map(Some)
            }
            Source::Files(files, seen) => {
                // Contents are compared instead of times, because a mounted Kubernetes Secret changes by a symbolic link.
                let [ca, cert, key] = [&files.ca, &files.cert, &files.key]
                    .map(|path| std::fs::read(path).with_context(|| unusable(path)));
                let mut contents = [ca?, cert?, key?];
                // PEM is ASCII. Windows PowerShell writes UTF-16, which has a zero beside each letter, and a byte-order mark.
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

    /// Reads new contents of the files. While only some of the files have been replaced, they do not fit together, which is an
    /// error.
    fn read(&self, files: &PemFiles, [ca, cert, key]: &[Vec<u8>; 3], now: SystemTime) -> anyhow::Result<Tls> {
        let mut authorities = RootCertStore::empty();
        for authority in certificates(ca).with_context(|| unusable(&files.ca))? {
            authorities.add(authority).with_context(|| unusable(&files.ca))?;
        }
        let (authorities, name) = (Arc::new(authorities), self.cluster.server_name());
        let chain = certificates(cert).with_context(|| unusable(&files.cert))?;
        let not_after = check_own(&chain, &authorities, &name, now)
            .with_context(|| format!("{} as {name}", unusable(&files.cert)))?;
        let key = PrivateKeyDer::from_pem_slice(key).with_context(|| unusable(&files.key))?;
        Tls::new(chain, key, authorities, not_after).with_context(|| unusable(&files.key))
    }
}

fn unusable(path: &Path) -> String {
    format!("{} cannot be used", path.display())
}

fn certificates(contents: &[u8]) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let found = CertificateDer::pem_slice_iter(contents).collect::<Result<Vec<_>, _>>()?;
    anyhow::ensure!(!found.is_empty(), "there is no certificate in it");
    Ok(found)
}

/// Checks the certificate of this server as other servers will, as client and as server. Returns when it expires.
fn check_own(
    chain: &[CertificateDer<'_>],
    authorities: &Arc<RootCertStore>,
    name: &str,
    now: SystemTime,
) -> anyhow::Result<SystemTime> {
    let (cert, between) = chain.split_first().context("there is no certificate")?;
    let (name, provider) = (ServerName::try_from(name)?, crypto_provider());
    let now = UnixTime::since_unix_epoch(now.duration_since(UNIX_EPOCH)?);
    let server = WebPkiServerVerifier::builder_with_provider(Arc::clone(authorities), Arc::clone(&provider))
        .build()?;
    let client = WebPkiClientVerifier::builder_with_provider(Arc::clone(authorities), provider).build()?;
    server.verify_server_cert(cert, between, &name, &[], now)?;
    client.verify_client_cert(cert, between, now)?;
    // The verifier does not give the dates of certificates, but its error about an expired one does. Those between this one and the authority
    // may end earlier.
    let mut end = UnixTime::since_unix_epoch(END_OF_TIME);
    while let Err(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })) =
        server.verify_server_cert(cert, between, &name, &[], end)
    {
        end = not_after;
    }
    Ok(UNIX_EPOCH + Duration::from_secs(end.as_secs()))
}

impl Tls {
    fn new(
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        authorities: Arc<RootCertStore>,
        not_after: SystemTime,
    ) -> anyhow::Result<Self> {
        let provider = crypto_provider();
        // The verifier checks authority and time. [`verify_peer_name`] checks the name.
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&authorities), Arc::clone(&provider));
        let mut server = rustls::ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier.build()?)
            .with_single_cert(chain.clone(), key.clone_key())?;
        server.alpn_protocols = vec![ALPN.to_vec()];
        // A resumed session would skip the check of certificates.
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

/// The ciphers and the key exchange. They do not depend on the default of the process, which the program may have changed.
fn crypto_provider() -> Arc<CryptoProvider> {
    use provider::cipher_suite::*;
    // AES-128 comes first, because it is faster: 10 rounds for a block instead of 14. The order of the acceptor decides.
    let cipher_suites =
        vec![TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256];
    #[expect(deprecated, reason = "ring has no key exchange that is safe from quantum computers")]
    let ring = provider::default_provider();
    // With several groups, rustls takes P-384, which doubles the CPU time when many servers start.
    let kx_groups = vec![provider::kx_group::X25519];
    Arc::new(CryptoProvider { cipher_suites, kx_groups, ..ring })
}

/// The certificate of the authority. All servers make the same one, because nothing in it depends on the server or the time. It is
/// never sent: only its subject and key matter.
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

/// Signs a certificate for a new key.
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
