//! Derives a server's certificate and keys from its secrets or files, and renews the certificate.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use ring::hmac;
use tokio::time::Instant;

use super::{unusable, wall_clock};
use crate::base::ids::NodeId;
use crate::base::variables::{UNEXPANDED, references};
use crate::node::builder::NodeBuilder;
use crate::node::error::StartError;
use crate::quic::endpoint::Endpoint;
use crate::quic::tls::{ClusterName, ClusterSecret, Identity};

/// The error for a server that has seeds but no secret.
const NO_SECRET: &str = "a server with seeds needs the secret of its cluster: set ROOMCAST_SECRET or `secret`; \
                         generate one with `openssl rand -hex 32`";
/// How often to check whether the certificate is due for renewal, or its files have changed.
const CERTIFICATE_PAUSE: Duration = Duration::from_secs(10);
/// How often the wall clock is read meanwhile, and the change that ends that pause.
const CLOCK_PAUSE: Duration = Duration::from_millis(500);
const CLOCK_JUMP: Duration = Duration::from_secs(600);

impl NodeBuilder {
    /// This server's certificate, and the certificate authorities that it trusts.
    pub(super) fn identity(&mut self, cluster: &ClusterName, is_alone: bool) -> Result<Identity, StartError> {
        let identity = match (self.secret.take(), self.pem.take()) {
            (Some(secret), None) => Identity::from_secret(cluster.clone(), &secret, &self.accepted),
            (_, Some(files)) => Ok(Identity::from_pem_files(cluster.clone(), files)),
            // A random secret, so that nobody else can connect.
            (None, None) if is_alone => {
                Identity::from_secret(cluster.clone(), &ClusterSecret::generate()?, &[])
            }
            (None, None) => return Err(StartError::Config(NO_SECRET.into())),
        };
        identity.map_err(unusable)
    }

    /// Refuses a token that is only the template of one, because anybody who has seen the template knows it.
    pub(super) fn check_emit_token(&self) -> Result<(), StartError> {
        let is_name = |name: &str| name.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_');
        let is_template =
            |it: &str| references(it).next().is_some() || it.strip_prefix('$').is_some_and(is_name);
        if !self.emit_token.as_deref().is_some_and(is_template) {
            return Ok(());
        }
        Err(StartError::Config(format!(
            "ROOMCAST_EMIT_TOKEN or `emit_token` has {UNEXPANDED}: set that variable, or generate a token with `openssl rand -hex 32`"
        )))
    }

    /// The keys for session id checksums. They derive from the secrets or, with certificates, from the cluster name. In that case anybody
    /// can forge a valid id, but the owning server rejects requests with unknown ids. A secret given together with certificates is not
    /// used, so that it can be added in a rolling update.
    pub(super) fn session_keys(&self) -> anyhow::Result<Vec<hmac::Key>> {
        let secrets = self.secret.iter().filter(|_| self.pem.is_none()).chain(&self.accepted);
        let mut keys = secrets.map(ClusterSecret::session_key).collect::<anyhow::Result<Vec<_>>>()?;
        if keys.is_empty() {
            let cluster = ClusterName::new(&self.cluster)?;
            keys.push(hmac::Key::new(hmac::HMAC_SHA256, cluster.as_str().as_bytes()));
        }
        Ok(keys)
    }

    /// The keys that sign replay tickets. Clients must not know them. Empty if the servers share no secret.
    #[cfg(feature = "events")]
    pub(super) fn ticket_keys(&self) -> Result<Vec<hmac::Key>, StartError> {
        let is_alone = self.secret.is_none() && self.pem.is_none();
        let random = is_alone.then(ClusterSecret::generate).transpose()?;
        let secrets = self.secret.iter().chain(&random).chain(&self.accepted);
        secrets.map(ClusterSecret::session_key).collect::<anyhow::Result<_>>().map_err(unusable)
    }
}

/// Renews the certificate when it is due, or when its files have changed.
pub(super) async fn keep_certificates(endpoint: Arc<Endpoint>, node: NodeId) {
    let mut is_failing = false;
    loop {
        pause_certificates(wall_clock).await;
        let renewed = if endpoint.identity.reads_files() {
            let endpoint = Arc::clone(&endpoint);
            let renewing = tokio::task::spawn_blocking(move || endpoint.renew(wall_clock()));
            let Ok(renewed) = renewing.await else { continue };
            renewed
        } else {
            endpoint.renew(wall_clock())
        };
        match &renewed {
            Ok(true) => tracing::info!(%node, "certificate renewed"),
            Ok(false) => {}
            Err(_) if is_failing => {}
            Err(error) => {
                tracing::error!(%node, error = format!("{error:#}"), "failed to renew the certificate: keeping the old one")
            }
        }
        is_failing = renewed.is_err();
    }
}

/// Waits for [`CERTIFICATE_PAUSE`], or until the wall clock has jumped. Timers stand still while a laptop sleeps, and certificates expire.
async fn pause_certificates(wall_clock: impl Fn() -> SystemTime) {
    let (began, end) = (wall_clock(), Instant::now() + CERTIFICATE_PAUSE);
    let has_jumped =
        || wall_clock().duration_since(began).unwrap_or_else(|back| back.duration()) > CLOCK_JUMP;
    while Instant::now() < end && !has_jumped() {
        tokio::time::sleep(CLOCK_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_certificate_is_checked_at_once_when_a_laptop_wakes() {
        for (slept_s, pause) in [(0, CERTIFICATE_PAUSE), (86_400, CLOCK_PAUSE)] {
            let began = Instant::now();
            let slept = || if began.elapsed().is_zero() { 0 } else { slept_s };
            pause_certificates(|| UNIX_EPOCH + began.elapsed() + Duration::from_secs(slept())).await;
            assert_eq!(began.elapsed(), pause);
        }
    }
}
