//! Sets up the log. The first call in a process decides, and its level stays.

use std::sync::{Arc, LazyLock, Weak};

use arc_swap::ArcSwap;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::{Context, Identity, Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

use super::Queue;
use super::messages::Message;

/// The limit of a queue that has only the log, in bytes.
const LOG_BYTES: usize = 2 << 20;

/// The queues that can take the log, each with its process. A lock could be held at a fork.
static QUEUES: LazyLock<ArcSwap<Vec<ProcessQueue>>> = LazyLock::new(ArcSwap::default);

type ProcessQueue = (u32, Weak<Queue>);

/// Sends the log to the binding, through the newest of its queues that is still read. Lines are dropped while that is half full.
pub fn log_to_queue(queue: &Arc<Queue>, is_verbose: bool) {
    add(queue);
    let layer = ToQueue { otherwise: Identity::new(), level: Level::ERROR };
    let _ = tracing_subscriber::registry().with(layer).with(targets(is_verbose)).try_init();
}

/// Logs warnings and errors to standard error, or everything from the level `DEBUG` up. A queue of [`open_log`] takes the lines instead,
/// unless it is half full.
pub fn log_to_stderr(is_verbose: bool) {
    let stderr = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .with_ansi(false)
        // Otherwise a task panics if it cannot write to the log, for example because the disk is full. That would end the membership.
        .log_internal_errors(false);
    let layer = ToQueue { otherwise: stderr, level: if is_verbose { Level::DEBUG } else { Level::WARN } };
    let _ = tracing_subscriber::registry().with(layer).with(targets(is_verbose)).try_init();
}

/// A queue that has only the log. `wake` is called on any thread when it has lines, and must not block.
pub fn open_log(wake: impl Fn() + Send + Sync + 'static) -> Arc<Queue> {
    let queue = Queue::new(LOG_BYTES, wake);
    add(&queue);
    queue
}

fn add(queue: &Arc<Queue>) {
    QUEUES.rcu(|queues| {
        let others = queues.iter().filter(|(_, queue)| queue.strong_count() > 0).cloned();
        others.chain([(std::process::id(), Arc::downgrade(queue))]).collect::<Vec<_>>()
    });
}

struct ToQueue<L> {
    /// Gets the lines from `level` up that no queue takes.
    otherwise: L,
    level: Level,
}

impl<S: Subscriber, L: Layer<S>> Layer<S> for ToQueue<L> {
    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let level = *event.metadata().level();
        let queues = QUEUES.load();
        let own = queues.iter().rev().filter(|(process, _)| *process == std::process::id());
        let queue = own.filter_map(|(_, queue)| queue.upgrade()).find(|queue| queue.is_open());
        if let Some(queue) = queue.filter(|queue| !queue.is_full()) {
            let mut line = String::new();
            let _ = DefaultFields::new().format_fields(Writer::new(&mut line), event);
            queue.put(&Message::Log { level: level.as_str() }, line.as_bytes());
        } else if level <= self.level {
            self.otherwise.on_event(event, context);
        }
    }
}

/// At `DEBUG`, the dependencies would log many lines per second.
fn targets(is_verbose: bool) -> Targets {
    let level = if is_verbose { Level::DEBUG } else { Level::INFO };
    Targets::new().with_default(Level::WARN).with_target("roomcast", level)
}
