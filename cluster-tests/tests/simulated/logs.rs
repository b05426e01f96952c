//! Prints and captures what simulated servers log.

use std::cell::RefCell;
use std::io::Write;

use tracing_subscriber::prelude::*;
use tracing_subscriber::{EnvFilter, Layer, Registry, fmt, registry};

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

/// Prints the lines that `RUST_LOG` selects. This works once in a process.
pub(crate) fn print() {
    if let Some(printer) = printer() {
        registry().with(printer).init();
    }
}

/// Also keeps the lines that `filter` selects, for the rest of a [seeded](crate::seeded) play.
pub(crate) fn capture(filter: &str) {
    let keeper = fmt::layer().with_ansi(false).with_writer(|| Log).with_filter(EnvFilter::new(filter));
    std::mem::forget(registry().with(printer()).with(keeper).set_default());
}

fn printer() -> Option<impl Layer<Registry>> {
    let filter = EnvFilter::try_from_default_env().ok()?;
    Some(fmt::layer().with_writer(std::io::stderr).without_time().with_filter(filter))
}

/// The lines since the last call.
pub(crate) fn take() -> String {
    String::from_utf8(LOG.take()).unwrap()
}
