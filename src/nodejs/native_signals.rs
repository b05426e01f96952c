//! Lets a signal end the process although its listener cannot run, because the event loop is blocked.

use std::io::Read;
use std::os::fd::IntoRawFd;
use std::ptr::{null, null_mut};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicPtr, Ordering::SeqCst};
use std::time::Duration;

use libc::{c_int, c_void, sigaction, siginfo_t};
use napi_derive::napi;

/// How long a signal waits for the event loop.
const PATIENCE: Duration = Duration::from_secs(3);

struct Watched {
    signal: c_int,
    /// Whether only roomcast's listener keeps the signal from ending the process.
    is_fatal: AtomicBool,
    /// The action of the JavaScript runtime. It is never freed.
    previous: AtomicPtr<sigaction>,
}

static WATCHED: [Watched; 2] = [Watched::new(libc::SIGTERM), Watched::new(libc::SIGINT)];
/// The pipe through which the handler passes a signal to the thread.
static PIPE: AtomicI32 = AtomicI32::new(-1);
static THREAD: LazyLock<std::io::Result<()>> = LazyLock::new(start_thread);

/// While `is_fatal` is set, this signal ends the process a few seconds after it has arrived. Call it after each change of the listeners.
#[napi]
pub fn limit_signal_delay(signal: i32, is_fatal: bool) {
    let Some(watched) = Watched::of(signal) else { return };
    watched.is_fatal.store(is_fatal, SeqCst);
    if !is_fatal || THREAD.is_err() {
        return;
    }
    let own = handle as *const () as libc::sighandler_t;
    // SAFETY: zeros are a valid action, and `handle` may be installed once it can find the previous one.
    unsafe {
        let mut current = std::mem::zeroed();
        sigaction(signal, null(), &raw mut current);
        if ![libc::SIG_DFL, libc::SIG_IGN, own].contains(&current.sa_sigaction) {
            watched.previous.store(Box::into_raw(Box::new(current)), SeqCst);
            let sa_flags = current.sa_flags | libc::SA_SIGINFO;
            sigaction(signal, &sigaction { sa_sigaction: own, sa_flags, ..current }, null_mut());
        }
    }
}

impl Watched {
    const fn new(signal: c_int) -> Self {
        Self { signal, is_fatal: AtomicBool::new(false), previous: AtomicPtr::new(null_mut()) }
    }

    fn of(signal: c_int) -> Option<&'static Self> {
        WATCHED.iter().find(|it| it.signal == signal)
    }
}

#[expect(clippy::disallowed_methods, reason = "the thread has nothing else to do")]
fn start_thread() -> std::io::Result<()> {
    let (mut reader, writer) = std::io::pipe()?;
    std::thread::Builder::new().name("roomcast-signal".into()).spawn(move || {
        let mut signal = [0];
        while reader.read_exact(&mut signal).is_ok() {
            std::thread::sleep(PATIENCE);
            if let Some(&Watched { signal, .. }) =
                Watched::of(signal[0].into()).filter(|it| it.is_fatal.load(SeqCst))
            {
                // SAFETY: neither call accesses memory.
                unsafe {
                    libc::signal(signal, libc::SIG_DFL);
                    libc::kill(libc::getpid(), signal);
                }
            }
        }
    })?;
    PIPE.store(writer.into_raw_fd(), SeqCst);
    Ok(())
}

/// Uses only atomics and async-signal-safe calls.
extern "C" fn handle(signal: c_int, info: *mut siginfo_t, context: *mut c_void) {
    let Some(watched) = Watched::of(signal) else { return };
    // SAFETY: the byte outlives the call. The action comes from a leaked box, and its flags give the type of its handler.
    unsafe {
        if watched.is_fatal.load(SeqCst) {
            libc::write(PIPE.load(SeqCst), [signal as u8].as_ptr().cast(), 1);
        }
        let previous = &*watched.previous.load(SeqCst);
        if previous.sa_flags & libc::SA_SIGINFO == 0 {
            std::mem::transmute::<libc::sighandler_t, extern "C" fn(c_int)>(previous.sa_sigaction)(signal);
        } else {
            type Handler = extern "C" fn(c_int, *mut siginfo_t, *mut c_void);
            std::mem::transmute::<libc::sighandler_t, Handler>(previous.sa_sigaction)(signal, info, context);
        }
    }
}
