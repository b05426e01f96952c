//! Lists the descriptors that a forked child must not keep: bound ports and locked files.
//!
//! A child that outlives a crashed server would keep its successor from binding a port, and make the crash look like a stall.

#[cfg(all(unix, feature = "bridge"))]
pub use self::unix::release_in_child;
#[cfg(all(unix, feature = "bridge"))]
pub(crate) use self::unix::withhold;

/// Only the processes of bindings fork.
#[cfg(not(all(unix, feature = "bridge")))]
pub(crate) fn withhold<T>(_: &T) {}

#[cfg(all(unix, feature = "bridge"))]
#[expect(unsafe_code, reason = "a descriptor is only queried, and replaced if it still is the listed file")]
mod unix {
    use std::mem::ManuallyDrop;
    use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
    use std::sync::LazyLock;

    use arc_swap::ArcSwap;
    use rustix::fs::{Mode, OFlags, Stat};
    use rustix::io::{FdFlags, dup2, fcntl_setfd};

    /// Closed descriptors are removed whenever one is added. A lock could be held at a fork.
    static WITHHELD: LazyLock<ArcSwap<Vec<Withheld>>> = LazyLock::new(ArcSwap::default);

    #[derive(Clone, Copy)]
    struct Withheld {
        descriptor: RawFd,
        file: Stat,
    }

    /// Marks a descriptor for [`release_in_child`], until it is closed.
    pub(crate) fn withhold(descriptor: &impl AsFd) {
        let Ok(file) = rustix::fs::fstat(descriptor) else { return };
        let new = Withheld { descriptor: descriptor.as_fd().as_raw_fd(), file };
        WITHHELD.rcu(|all| {
            let open = all.iter().filter(|it| it.descriptor != new.descriptor && it.open().is_some());
            open.copied().chain([new]).collect::<Vec<_>>()
        });
    }

    /// Replaces the marked descriptors with `/dev/null`. Their numbers stay taken, because the child never drops their owners.
    pub fn release_in_child() {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        let Ok(null) = rustix::fs::open(c"/dev/null", flags, Mode::empty()) else { return };
        for mut descriptor in WITHHELD.load().iter().filter_map(Withheld::open) {
            let _ = dup2(&null, &mut descriptor).and_then(|()| fcntl_setfd(&*descriptor, FdFlags::CLOEXEC));
        }
    }

    impl Withheld {
        /// `None` if the descriptor was closed, and perhaps reused.
        fn open(&self) -> Option<ManuallyDrop<OwnedFd>> {
            // SAFETY: it is never closed here, and a query fails if another thread has closed it.
            let descriptor = ManuallyDrop::new(unsafe { OwnedFd::from_raw_fd(self.descriptor) });
            let now = rustix::fs::fstat(&*descriptor).ok()?;
            (now.st_dev == self.file.st_dev && now.st_ino == self.file.st_ino).then_some(descriptor)
        }
    }
}
