//! Holds SIGTERM back from a web server until its clients are gone.
//!
//! Python's `signal` module cannot do that: it works only on the main thread, and an event loop sees a signal whatever the handler.

#![expect(unsafe_code, reason = "a signal handler")]

use std::ptr::{null, null_mut};
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU32, Ordering::SeqCst};

use libc::{SIGTERM, sigaction};
use pyo3::prelude::*;

/// Enough to close all clients and to drain.
const MAX_DELAY_S: u32 = 25;

/// The action that [`handle`] replaces. It is never freed.
static PREVIOUS: AtomicPtr<sigaction> = AtomicPtr::new(null_mut());
/// The process that holds the signal back, or 0. A forked child inherits the handler.
static PROCESS: AtomicU32 = AtomicU32::new(0);
static IS_PENDING: AtomicBool = AtomicBool::new(false);

#[pyclass(frozen)]
pub(crate) struct Sigterm;

#[pymethods]
impl Sigterm {
    /// Holds back the next signal. A second one takes effect at once. Call it again if the application may have set another handler.
    #[staticmethod]
    fn hold() {
        let current = current();
        if Self::is_pending() || current.sa_sigaction == libc::SIG_IGN {
            return;
        }
        IS_PENDING.store(false, SeqCst);
        PROCESS.store(std::process::id(), SeqCst);
        if current.sa_sigaction != own_handler() {
            PREVIOUS.store(Box::into_raw(Box::new(current)), SeqCst);
            install(&sigaction {
                sa_sigaction: own_handler(),
                sa_flags: libc::SA_RESTART | libc::SA_ONSTACK,
                ..current
            });
        }
    }

    #[staticmethod]
    fn is_pending() -> bool {
        IS_PENDING.load(SeqCst) && PROCESS.load(SeqCst) == std::process::id()
    }

    /// Whether the pending signal will end the process on the spot.
    #[staticmethod]
    fn is_fatal() -> bool {
        Self::is_pending() && current().sa_sigaction == libc::SIG_DFL
    }

    /// Holds nothing back any more, and delivers a pending signal.
    #[staticmethod]
    fn release() {
        restore();
        if PROCESS.swap(0, SeqCst) == std::process::id() && IS_PENDING.swap(false, SeqCst) {
            deliver();
        }
    }
}

/// Delivers a signal that Python has not released in time, for example because its event loop is blocked.
pub(crate) async fn limit_delay() {
    let mut delay_s = 0;
    loop {
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        delay_s = if Sigterm::is_pending() { delay_s + 1 } else { 0 };
        if delay_s >= MAX_DELAY_S {
            Sigterm::release();
        }
    }
}

/// Uses only atomics and async-signal-safe calls.
extern "C" fn handle(_: libc::c_int) {
    // Otherwise a later handler has passed the signal on, so it has been delivered.
    if restore() {
        if PROCESS.load(SeqCst) == std::process::id() { IS_PENDING.store(true, SeqCst) } else { deliver() }
    }
}

/// Puts the previous action back. Returns false if another one has replaced this module's.
fn restore() -> bool {
    // SAFETY: the pointer is null or comes from a leaked box.
    let previous = unsafe { PREVIOUS.load(SeqCst).as_ref() };
    previous.filter(|_| current().sa_sigaction == own_handler()).map(install).is_some()
}

fn own_handler() -> libc::sighandler_t {
    handle as *const () as libc::sighandler_t
}

fn current() -> sigaction {
    // SAFETY: zeros are a valid action, and the call only writes to it.
    unsafe {
        let mut action = std::mem::zeroed();
        sigaction(SIGTERM, null(), &raw mut action);
        action
    }
}

fn install(action: &sigaction) {
    // SAFETY: the handler is `handle`, or was installed before.
    unsafe { sigaction(SIGTERM, action, null_mut()) };
}

fn deliver() {
    // SAFETY: neither call accesses memory.
    unsafe { libc::kill(libc::getpid(), SIGTERM) };
}
