//! The certificate of a broker with TLS.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use crate::Outcome;

/// Writes a self-signed `certificate.pem` for this address, and its `key.pem`.
pub(crate) fn write(ip: IpAddr, folder: &Path) -> Outcome<()> {
    let made = rcgen::generate_simple_self_signed([ip.to_string()])?;
    std::fs::write(folder.join("certificate.pem"), made.cert.pem())?;
    Ok(std::fs::write(folder.join("key.pem"), made.signing_key.serialize_pem())?)
}

/// The certificate that the broker's clients trust. `None` if the broker has no TLS.
#[cfg_attr(
    not(any(feature = "nats", feature = "redis")),
    expect(dead_code, reason = "only brokers have one")
)]
pub(crate) fn trusted() -> Option<PathBuf> {
    std::env::var_os("BROKER_CERTIFICATE").filter(|path| !path.is_empty()).map(PathBuf::from)
}
