//! Lists the descriptors that a forked child must not keep: bound ports and locked files.
//!
//! A child that outlives a crashed server would keep its successor from binding a port, and make the crash look like a stall.

#[cfg(all(unix, feature = "bridge"))]
pub use self::unix::{after_fork, before_fork, release_in_child};
#[cfg(all(unix, feature = "bridge"))]
pub(crate) use self::unix::{open_withheld, withhold};

/// Only the processes of bindings fork.
#[cfg(not(all(unix, feature = "bridge")))]
pub(crate) fn withhold<T>(_: &T) {}

#[cfg(not(all(unix, feature = "bridge")))]
pub(crate) fn open_withheld<T>(open: impl FnOnce() -> std::io::Result<T>) -> std::io::Result<T> {
    open()
}

#[cfg(all(unix, feature = "bridge"))]
#[expect(unsafe_code, reason = "a descriptor is only queried, and replaced if it still is the listed file")]
mod unix {
    use std::io;
    use std::mem::ManuallyDrop;
    use std::net::SocketAddr;
    use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
    use std::sync::LazyLock;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    use arc_swap::ArcSwap;
    use rustix::fs::{Mode, OFlags, Stat};
    use rustix::io::{FdFlags, dup2, fcntl_setfd};

    /// Closed descriptors are removed whenever one is added. A lock could be held at a fork.
    static WITHHELD: LazyLock<ArcSwap<Vec<Withheld>>> = LazyLock::new(ArcSwap::default);
    /// Held during a fork, and from the opening of a port until it is listed. Unlike a mutex, a child can release it.
    static IS_LOCKED: AtomicBool = AtomicBool::new(false);
    /// The longest wait for that lock. A bind may resolve a name, and so need a lock of the C library that the forking thread holds.
    const MAX_WAIT_MS: u32 = 5_000;

    #[derive(Clone, Copy)]
    struct Withheld {
        descriptor: RawFd,
        file: Stat,
        /// The address of a bound socket. On macOS, all sockets have the inode 0.
        address: Option<SocketAddr>,
    }

    /// Opens a descriptor and marks it, with no fork in between. For one that holds a port from the start.
    pub(crate) fn open_withheld<T: AsFd>(open: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        lock();
        let opened = open().inspect(withhold);
        unlock();
        opened
    }

    /// Waits for a port that is being opened. [`after_fork`] has to follow in the parent, and [`release_in_child`] in the child.
    pub fn before_fork() {
        lock();
    }

    /// Lets the parent open ports again.
    pub fn after_fork() {
        unlock();
    }

    /// Marks a descriptor for [`release_in_child`], until it is closed.
    pub(crate) fn withhold(descriptor: &impl AsFd) {
        let Ok(file) = rustix::fs::fstat(descriptor) else { return };
        let new =
            Withheld { descriptor: descriptor.as_fd().as_raw_fd(), file, address: address_of(descriptor) };
        WITHHELD.rcu(|all| {
            let open = all.iter().filter(|it| it.descriptor != new.descriptor && it.open().is_some());
            open.copied().chain([new]).collect::<Vec<_>>()
        });
    }

    /// Replaces the marked descriptors with `/dev/null`. Their numbers stay taken, because the child never drops their owners.
    pub fn release_in_child() {
        unlock();
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        let Ok(null) = rustix::fs::open(c"/dev/null", flags, Mode::empty()) else { return };
        for mut descriptor in WITHHELD.load().iter().filter_map(Withheld::open) {
            let _ = dup2(&null, &mut descriptor).and_then(|()| fcntl_setfd(&*descriptor, FdFlags::CLOEXEC));
        }
    }

    #[expect(clippy::disallowed_methods, reason = "a fork handler has no runtime")]
    fn lock() {
        for _ in 0..MAX_WAIT_MS {
            if !IS_LOCKED.swap(true, Ordering::Acquire) {
                return;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn unlock() {
        IS_LOCKED.store(false, Ordering::Release);
    }

    fn address_of(descriptor: &impl AsFd) -> Option<SocketAddr> {
        socket2::SockRef::from(descriptor).local_addr().ok()?.as_socket().filter(|it| it.port() != 0)
    }

    impl Withheld {
        /// `None` if the descriptor was closed, and perhaps reused.
        fn open(&self) -> Option<ManuallyDrop<OwnedFd>> {
            // SAFETY: it is never closed here, and a query fails if another thread has closed it.
            let descriptor = ManuallyDrop::new(unsafe { OwnedFd::from_raw_fd(self.descriptor) });
            let now = rustix::fs::fstat(&*descriptor).ok()?;
            let is_same_file = now.st_dev == self.file.st_dev && now.st_ino == self.file.st_ino;
            let has_address = || self.address.is_none_or(|it| address_of(&*descriptor) == Some(it));
            (is_same_file && has_address()).then_some(descriptor)
        }
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        #[test]
        fn another_socket_with_the_same_number_and_inode_is_not_withheld() {
            let [closed, reused] = [(); 2].map(|()| std::net::UdpSocket::bind("127.0.0.1:0").unwrap());
            let file = rustix::fs::fstat(&reused).unwrap();
            let entry =
                |socket| Withheld { descriptor: reused.as_raw_fd(), file, address: address_of(socket) };
            assert!(entry(&reused).open().is_some() && entry(&closed).open().is_none());
        }

        #[test]
        #[expect(clippy::disallowed_methods, reason = "it holds a stall")]
        #[ignore = "real time"]
        fn a_fork_waits_until_a_new_port_is_listed() {
            let (bound, has_bound) = std::sync::mpsc::channel();
            let opening = std::thread::spawn(move || {
                open_withheld(|| {
                    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
                    bound.send(listener.as_raw_fd()).unwrap();
                    std::thread::sleep(Duration::from_millis(50));
                    Ok(listener)
                })
            });
            let descriptor = has_bound.recv().unwrap();
            before_fork();
            let is_listed =
                WITHHELD.load().iter().any(|it| it.descriptor == descriptor && it.open().is_some());
            after_fork();
            assert!(is_listed);
            opening.join().unwrap().unwrap();
        }
    }
}
