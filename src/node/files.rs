//! Raises and monitors the process's file descriptor limit. Each client needs one descriptor.

use std::io;
use std::time::Duration;

use socket2::{Domain, Socket, Type};

use crate::base::ids::NodeId;

/// How often to check whether the process can open another file.
const CHECK_PAUSE: Duration = Duration::from_secs(1);
/// The minimum interval between two warnings.
const QUIET_TIME: Duration = Duration::from_secs(600);
/// The limit that macOS accepts, whatever maximum it reports.
#[cfg(unix)]
const MACOS_LIMIT: u64 = 10_240;

/// Raises this process's open file limit (`RLIMIT_NOFILE`) to the maximum that the system allows. Each client needs a file descriptor, and
/// many systems default to 1,024, beyond which new clients wait. [`serve`](crate::serve()) calls it. Does nothing on Windows, which has no
/// such limit.
pub fn raise_file_limit() {
    #[cfg(unix)]
    {
        use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
        let limit = getrlimit(Resource::Nofile);
        let raise = |current| setrlimit(Resource::Nofile, Rlimit { current, ..limit }).is_ok();
        if !raise(limit.maximum) && limit.current.is_some_and(|current| current < MACOS_LIMIT) {
            raise(Some(MACOS_LIMIT));
        }
    }
}

/// A spare file descriptor, which can be closed to make room for another.
pub(crate) fn spare_file() -> io::Result<Socket> {
    Socket::new(Domain::IPV4, Type::DGRAM, None)
}

/// Logs an error when the process runs out of file descriptors, because servers such as `axum::serve` then wait silently.
pub(super) async fn warn_at_limit(node: NodeId) {
    loop {
        tokio::time::sleep(CHECK_PAUSE).await;
        let Err(error) = spare_file() else { continue };
        tracing::error!(%node, %error,
            "the process can open no more files: new clients wait until others leave. Raise its limit: `ulimit -n`, `LimitNOFILE` \
             of systemd, `--ulimit nofile` of Docker");
        tokio::time::sleep(QUIET_TIME).await;
    }
}
