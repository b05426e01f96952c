//! The limit of open files of the process. Each client needs one.

use std::io;
use std::time::Duration;

use socket2::{Domain, Socket, Type};

use crate::base::ids::NodeId;

/// How often to check whether the process can open another file.
const CHECK_PAUSE: Duration = Duration::from_secs(1);
/// How long to wait after a warning before the next one.
const QUIET_TIME: Duration = Duration::from_secs(600);
/// The limit that macOS accepts, whatever maximum it reports.
#[cfg(unix)]
const MACOS_LIMIT: u64 = 10_240;

/// Raises the number of files that this process may open to the maximum that the system allows. Each client needs one, and many
/// systems begin with 1,024: then further clients wait. Call it when the program starts. Does nothing on Windows, which has no such
/// limit.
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

/// An open file that can be closed to make room for another one.
pub(crate) fn spare_file() -> io::Result<Socket> {
    Socket::new(Domain::IPV4, Type::DGRAM, None)
}

/// Logs an error when the process can open no more files, because servers such as `axum::serve` then wait without a message.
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
