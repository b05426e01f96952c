//! Holds the signal that ends a web server back until its clients are gone.
//!
//! Python's `signal` module cannot do that: it works only on the main thread, and an event loop sees a signal whatever the handler.

#![expect(unsafe_code, reason = "a signal handler")]

use std::ptr::{null, null_mut};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicPtr, AtomicU32, Ordering::SeqCst};

use libc::{c_int, c_void, sigaction, siginfo_t};
use pyo3::prelude::*;

/// Enough to close all clients, to finish requests and to drain.
static MAX_DELAY_S: AtomicU32 = AtomicU32::new(25);

/// The signals that can be held, each with the action that [`handle`] replaces. That is never freed.
static PREVIOUS: [(c_int, AtomicPtr<sigaction>); 3] = [
    (libc::SIGTERM, AtomicPtr::new(null_mut())),
    (libc::SIGINT, AtomicPtr::new(null_mut())),
    (libc::SIGHUP, AtomicPtr::new(null_mut())),
];
/// The process that holds signals back, or 0. A forked child inherits the handler.
static PROCESS: AtomicU32 = AtomicU32::new(0);
/// The signal that has arrived, or 0.
static PENDING: AtomicI32 = AtomicI32::new(0);
/// The process that ends this one with SIGINT, or 0.
static MASTER: AtomicI32 = AtomicI32::new(0);
static IS_MASTER_INTERRUPTED: AtomicBool = AtomicBool::new(false);

#[pyclass(frozen)]
pub(crate) struct Signals;

#[pymethods]
impl Signals {
    /// Holds back the next of these signals. A second one takes effect at once. Call it again if the application may have set another
    /// handler.
    #[staticmethod]
    fn hold(signals: Vec<c_int>) {
        if Self::is_pending() {
            return;
        }
        if PROCESS.load(SeqCst) != std::process::id() {
            PENDING.store(0, SeqCst);
            PROCESS.store(std::process::id(), SeqCst);
        }
        for (signal, previous) in PREVIOUS.iter().filter(|(signal, _)| signals.contains(signal)) {
            let current = current(*signal);
            if ![libc::SIG_IGN, own_handler()].contains(&current.sa_sigaction) {
                previous.store(Box::into_raw(Box::new(current)), SeqCst);
                let sa_flags = libc::SA_RESTART | libc::SA_ONSTACK | libc::SA_SIGINFO;
                install(*signal, &sigaction { sa_sigaction: own_handler(), sa_flags, ..current });
            }
        }
        // A signal has interrupted the loop, which may then have undone the work of its handler.
        if Self::is_pending() {
            restore(companions(PENDING.load(SeqCst)));
        }
    }

    /// From now on, SIGINT is never a second signal, because this master also sends it after all processes have got SIGTERM.
    #[staticmethod]
    fn watch_master(process: i32) {
        MASTER.store(process, SeqCst);
    }

    /// Whether a held SIGINT came from that master, or from the terminal, which interrupts the master too.
    #[staticmethod]
    fn is_master_interrupted() -> bool {
        IS_MASTER_INTERRUPTED.load(SeqCst)
    }

    /// Raises the longest time for which a signal is held back.
    #[staticmethod]
    fn allow_delay(seconds: f64) {
        MAX_DELAY_S.fetch_max(seconds.ceil() as u32, SeqCst);
    }

    #[staticmethod]
    fn is_pending() -> bool {
        PENDING.load(SeqCst) != 0 && PROCESS.load(SeqCst) == std::process::id()
    }

    /// Whether the pending signal has no handler, and so will end the process on the spot.
    #[staticmethod]
    fn is_fatal() -> bool {
        Self::is_pending() && current(PENDING.load(SeqCst)).sa_sigaction == libc::SIG_DFL
    }

    /// Holds nothing back any more, and delivers a pending signal.
    #[staticmethod]
    fn release() {
        restore(&[]);
        if PROCESS.swap(0, SeqCst) == std::process::id() {
            deliver(PENDING.swap(0, SeqCst));
        }
    }
}

/// Delivers a signal that Python has not released in time, for example because its event loop is blocked.
pub(crate) async fn limit_delay() {
    let mut delay_s = 0;
    loop {
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        delay_s = if Signals::is_pending() { delay_s + 1 } else { 0 };
        if delay_s >= MAX_DELAY_S.load(SeqCst) {
            Signals::release();
        }
    }
}

/// Uses only atomics and async-signal-safe calls.
extern "C" fn handle(signal: c_int, info: *const siginfo_t, _context: *mut c_void) {
    let action = current(signal);
    if action.sa_sigaction != own_handler() {
        // A later handler has passed the signal on, so it has been delivered.
        return;
    }
    if PROCESS.load(SeqCst) != std::process::id() {
        restore(&[]);
        return deliver(signal);
    }
    let master = MASTER.load(SeqCst);
    // Code that saves and restores a handler may drop the flag.
    if master != 0 && signal == libc::SIGINT && action.sa_flags & libc::SA_SIGINFO != 0 {
        // SAFETY: with that flag, the system passes a valid pointer.
        let (sender, code) = unsafe { ((*info).si_pid(), (*info).si_code) };
        // A positive code stands for the kernel.
        IS_MASTER_INTERRUPTED.fetch_or(sender == master || code > 0, SeqCst);
    }
    restore(companions(signal));
    let _ = PENDING.compare_exchange(0, signal, SeqCst, SeqCst);
}

/// The signals that do not count as a second one after this one. If all processes get SIGTERM, the master adds SIGINT, which a busy worker
/// handles first.
fn companions(signal: c_int) -> &'static [c_int] {
    if MASTER.load(SeqCst) == 0 {
        &[]
    } else if signal == libc::SIGINT && IS_MASTER_INTERRUPTED.load(SeqCst) {
        &[libc::SIGINT, libc::SIGTERM]
    } else {
        &[libc::SIGINT]
    }
}

/// Puts the previous actions back, except where another one has replaced this module's.
fn restore(except: &[c_int]) {
    for (signal, previous) in PREVIOUS.iter().filter(|(signal, _)| !except.contains(signal)) {
        // SAFETY: the pointer is null or comes from a leaked box.
        let previous = unsafe { previous.load(SeqCst).as_ref() };
        if let Some(previous) = previous.filter(|_| current(*signal).sa_sigaction == own_handler()) {
            install(*signal, previous);
        }
    }
}

fn own_handler() -> libc::sighandler_t {
    handle as *const () as libc::sighandler_t
}

fn current(signal: c_int) -> sigaction {
    // SAFETY: zeros are a valid action, and the call only writes to it.
    unsafe {
        let mut action = std::mem::zeroed();
        sigaction(signal, null(), &raw mut action);
        action
    }
}

fn install(signal: c_int, action: &sigaction) {
    // SAFETY: the handler is `handle`, or was installed before.
    unsafe { sigaction(signal, action, null_mut()) };
}

/// The signal 0 has no effect.
fn deliver(signal: c_int) {
    // Linux discards a signal for which process 1 of a container has no handler. The exit code is the one that a shell would report.
    if signal != 0 && std::process::id() == 1 && current(signal).sa_sigaction == libc::SIG_DFL {
        // SAFETY: the call is async-signal-safe. Like the signal, it runs no exit handlers.
        unsafe { libc::_exit(128 + signal) };
    }
    // SAFETY: neither call accesses memory.
    unsafe { libc::kill(libc::getpid(), signal) };
}
