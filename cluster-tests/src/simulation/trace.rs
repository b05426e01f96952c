//! The packet trace of a simulation: one line on standard output for each event and each packet. The same seed gives the same trace.

use std::fmt::Arguments;
use std::io::{BufWriter, Stdout, Write, stdout};
use std::sync::LazyLock;

use parking_lot::Mutex;

/// The environment variable that switches the trace on.
pub const VARIABLE: &str = "ROOMCAST_TRACE";
/// The first characters of each line.
pub const PREFIX: &str = "trace ";

static OUT: LazyLock<Option<Mutex<BufWriter<Stdout>>>> = LazyLock::new(|| {
    let is_on = std::env::var_os(VARIABLE).is_some_and(|value| !value.is_empty());
    is_on.then(|| Mutex::new(BufWriter::new(stdout())))
});

/// Adds a line to the trace, if that is switched on.
pub fn line(text: Arguments<'_>) {
    if let Some(out) = &*OUT {
        // A single write, because the test runner interleaves its own lines. Errors are ignored, because the reader may have closed the
        // pipe.
        let _ = out.lock().write_all(format!("{PREFIX}{text}\n").as_bytes());
    }
}

pub(super) fn flush() {
    if let Some(out) = &*OUT {
        let _ = out.lock().flush();
    }
}
