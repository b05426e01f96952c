//! Seeded entropy for simulations.
//!
//! tokio's `select!`, quinn, chitchat, socket ids and all hash maps take their seeds from the C function `getrandom`, and ring from the
//! system call of that name. A program that calls [`seeded_getrandom!`](crate::seeded_getrandom) intercepts both: threads of a simulation
//! then draw from a seeded generator, and all others from the kernel.
//!
//! ring matters although keys change no packet's length: quinn handles a packet that it cannot decrypt in one of two ways, depending on two
//! bits of its ciphertext.

use std::cell::RefCell;
use std::hash::RandomState;
use std::panic::resume_unwind;
use std::thread;

use rand::rngs::{StdRng, SysRng};
use rand::{Rng, SeedableRng, TryRng};
use roomcast::ClusterSecret;

/// The stack of a simulation's thread. Unoptimized futures are large.
const STACK_BYTES: usize = 8 << 20;

thread_local! {
    static SOURCE: RefCell<Option<Source>> = const { RefCell::new(None) };
}

struct Source {
    random: StdRng,
    /// The number of calls so far.
    draws: u64,
}

/// Runs `play` on a new thread whose entropy depends only on `seed`. Prints a warning to standard error if this system does not support
/// that.
///
/// Only the first simulation of a process repeats, because tokio mixes a process-wide counter into its seeds.
pub fn with_seed<T: Send>(seed: u64, play: impl FnOnce() -> T + Send) -> T {
    let builder = thread::Builder::new().name(format!("seed {seed}")).stack_size(STACK_BYTES);
    thread::scope(|scope| {
        let playing = builder.spawn_scoped(scope, || {
            seed_thread(seed);
            if !is_intercepted() {
                eprintln!("this system has no seeded entropy: the seed repeats the faults, but not the exact history");
            }
            play()
        });
        playing.expect("a thread can be spawned").join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}

/// The seed for a thread that this one starts. `None` if this thread is not seeded.
pub(super) fn child_seed() -> Option<u64> {
    SOURCE.with_borrow_mut(|source| Some(source.as_mut()?.random.next_u64()))
}

/// Must be the first call on a thread, because `std` and `rand` keep the entropy that they have drawn.
pub(super) fn seed_thread(seed: u64) {
    // Inverted, so that the stream differs from that of the scenario, which has the same seed.
    SOURCE.set(Some(Source { random: StdRng::seed_from_u64(!seed), draws: 0 }));
}

/// Whether `std`, `rand` and ring reach the seeded generator. Each finds the system's entropy in another way.
fn is_intercepted() -> bool {
    let draws = || SOURCE.with_borrow(|source| source.as_ref().map_or(0, |source| source.draws));
    let users: [fn(); 3] =
        [|| _ = RandomState::new(), || _ = SysRng.try_next_u64(), || _ = ClusterSecret::generate()];
    users.iter().all(|draw| {
        let before = draws();
        draw();
        draws() > before
    })
}

/// The body of [`seeded_getrandom!`](crate::seeded_getrandom): serves `SYS_getrandom` on seeded threads, and passes all other calls to the C
/// library.
///
/// # Safety
/// The arguments must be valid for the system call `number`.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(unsafe_code, reason = "implements a function of the C library")]
pub unsafe fn syscall(number: libc::c_long, arguments: [usize; 6]) -> libc::c_long {
    use std::sync::atomic::{AtomicPtr, Ordering};

    let [a, b, c, d, e, f] = arguments;
    let fill = |source: &RefCell<Option<Source>>| {
        let (mut source, buffer, len) = (source.borrow_mut(), a as *mut u8, b);
        let source = source.as_mut().filter(|_| len > 0)?;
        source.draws += 1;
        // SAFETY: the caller guarantees the buffer, and it is initialized before it becomes a slice.
        let buffer = unsafe {
            buffer.write_bytes(0, len);
            std::slice::from_raw_parts_mut(buffer, len)
        };
        source.random.fill_bytes(buffer);
        Some(len as libc::c_long)
    };
    if number == SYS_GETRANDOM
        && let Ok(Some(len)) = SOURCE.try_with(fill)
    {
        return len;
    }
    // Not a `OnceLock`, which waits with this very function.
    static ORIGINAL: AtomicPtr<libc::c_void> = AtomicPtr::new(std::ptr::null_mut());
    type Syscall = unsafe extern "C" fn(libc::c_long, ...) -> libc::c_long;
    // SAFETY: glibc defines `syscall` with this signature, and the caller guarantees the arguments.
    unsafe {
        if ORIGINAL.load(Ordering::Relaxed).is_null() {
            ORIGINAL.store(libc::dlsym(libc::RTLD_NEXT, c"syscall".as_ptr()), Ordering::Relaxed);
        }
        let original = std::mem::transmute::<*mut libc::c_void, Syscall>(ORIGINAL.load(Ordering::Relaxed));
        original(number, a, b, c, d, e, f)
    }
}

/// The number of the system call `getrandom`.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub const SYS_GETRANDOM: libc::c_long = libc::SYS_getrandom;

/// Replaces the C functions `getrandom` and `syscall` in this program, on Linux with glibc. It is a macro, so that programs that only use the
/// test kit keep the functions of their C library.
#[doc(hidden)]
#[macro_export]
macro_rules! seeded_getrandom {
    () => {
        #[cfg(all(target_os = "linux", target_env = "gnu"))]
        const _: () = {
            use std::ffi::c_long;

            use $crate::simulation::entropy;

            #[unsafe(no_mangle)]
            unsafe extern "C" fn getrandom(buffer: usize, len: usize, flags: u32) -> c_long {
                // SAFETY: getrandom(3) has the contract of the system call.
                unsafe { entropy::syscall(entropy::SYS_GETRANDOM, [buffer, len, flags as usize, 0, 0, 0]) }
            }

            // Linux passes variadic integers like named ones, and the original reads six of them, too.
            #[unsafe(no_mangle)]
            unsafe extern "C" fn syscall(
                n: c_long,
                a: usize,
                b: usize,
                c: usize,
                d: usize,
                e: usize,
                f: usize,
            ) -> c_long {
                // SAFETY: the caller's arguments are passed on unchanged.
                unsafe { entropy::syscall(n, [a, b, c, d, e, f]) }
            }
        };
    };
}
