//! The engine's thread and memory inside another language's process.

#![cfg_attr(target_os = "linux", expect(unsafe_code, reason = "two calls of the C library"))]

use std::sync::Weak;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};

use super::queue::RETAINED_BYTES;
use crate::quic::wire::Budget;

/// How often [`trim_memory`] checks whether a burst of messages is over.
const BURST_PAUSE: Duration = Duration::from_secs(1);

/// A runtime for hosts. A forked child must neither use nor drop it.
pub fn runtime() -> std::io::Result<Runtime> {
    let mut builder = Builder::new_multi_thread();
    // An idle thread waits in the global table of parking_lot, where a fork would leave a dangling entry.
    builder.thread_keep_alive(Duration::ZERO);
    builder.worker_threads(1).thread_name("roomcast").on_thread_start(never_interrupt).enable_all().build()
}

/// Returns memory to the operating system after a burst of messages, or when a server that was cut off has received its backlog. By itself,
/// glibc keeps freed memory as long as any memory above it is in use.
pub(super) async fn trim_memory(budget: Weak<Budget>) {
    let mut most = 0;
    while let Some(peak) = budget.upgrade().map(|budget| budget.take_peak()) {
        if most > RETAINED_BYTES && peak < most / 2 {
            #[cfg(all(target_os = "linux", target_env = "gnu"))]
            // SAFETY: `malloc_trim` may be called on any thread at any time.
            unsafe {
                libc::malloc_trim(0);
            }
            most = 0;
        }
        most = most.max(peak);
        tokio::time::sleep(BURST_PAUSE).await;
    }
}

/// Keeps this thread from preempting the binding's event loop when all cores are busy, because a preemption per message costs more than the
/// message. With a free core this changes nothing.
fn never_interrupt() {
    #[cfg(target_os = "linux")]
    // SAFETY: the call only reads the priority, which lives until it returns. If it fails, the thread keeps its usual scheduling. In musl,
    // the function `sched_setscheduler` does nothing, so this makes the system call directly.
    unsafe {
        libc::syscall(libc::SYS_sched_setscheduler, 0, libc::SCHED_BATCH, &0i32);
    }
}
