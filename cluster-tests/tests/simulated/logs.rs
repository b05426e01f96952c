//! Captures what simulated servers log.

use std::cell::RefCell;
use std::io::Write;

thread_local! {
    /// The log output of the servers that are simulated on this thread.
    static LOG: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

struct Log;

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        LOG.with_borrow_mut(|log| log.write(bytes))
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// This works once in a process, so a test calls it in a [seeded](crate::seeded) play.
pub(crate) fn capture(filter: &str) {
    tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false).with_writer(|| Log).init();
}

/// The lines since the last call.
pub(crate) fn take() -> String {
    String::from_utf8(LOG.take()).unwrap()
}
