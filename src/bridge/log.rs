//! Sets up the log. The first call in a process decides, and its level stays.

use std::sync::{Arc, LazyLock, Weak};

use arc_swap::ArcSwap;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

use super::Queue;
use super::messages::Message;

/// The queues that can take the log, each with its process. A lock could be held at a fork.
static QUEUES: LazyLock<ArcSwap<Vec<ProcessQueue>>> = LazyLock::new(ArcSwap::default);

type ProcessQueue = (u32, Weak<Queue>);

/// Sends the log to the binding, through the newest of its queues that is still read. Lines are dropped while that is half full.
pub fn log_to_queue(queue: &Arc<Queue>, is_verbose: bool) {
    QUEUES.rcu(|queues| {
        let others = queues.iter().filter(|(_, queue)| queue.strong_count() > 0).cloned();
        others.chain([(std::process::id(), Arc::downgrade(queue))]).collect::<Vec<_>>()
    });
    let level = if is_verbose { Level::DEBUG } else { Level::INFO };
    let _ = tracing_subscriber::registry().with(ToQueue).with(targets(level)).try_init();
}

struct ToQueue;

impl<S: Subscriber> Layer<S> for ToQueue {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let queues = QUEUES.load();
        let own = queues.iter().rev().filter(|(process, _)| *process == std::process::id());
        let queue = own.filter_map(|(_, queue)| queue.upgrade()).find(|queue| queue.is_open());
        let Some(queue) = queue.filter(|queue| !queue.is_full()) else { return };
        let mut line = String::new();
        let _ = DefaultFields::new().format_fields(Writer::new(&mut line), event);
        queue.put(&Message::Log { level: event.metadata().level().as_str() }, line.as_bytes());
    }
}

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
