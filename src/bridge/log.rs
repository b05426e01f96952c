//! Sets up the log. The first call in a process decides, and its level stays.

use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

/// Logs warnings and errors to standard error, or everything from the level `DEBUG` up.
pub fn log_to_stderr(is_verbose: bool) {
    let level = if is_verbose { Level::DEBUG } else { Level::WARN };
    let log = tracing_subscriber::fmt()
        .with_max_level(level)
        .with_writer(std::io::stderr)
        .with_ansi(false)
        // Otherwise a task panics if it cannot write to the log, for example because the disk is full. That would end the membership.
        .log_internal_errors(false)
        .finish();
    let _ = log.with(targets(level)).try_init();
}

/// At `DEBUG`, the dependencies would log many lines per second.
fn targets(level: Level) -> Targets {
    Targets::new().with_default(Level::WARN).with_target("roomcast", level)
}
