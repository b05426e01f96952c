//! Passes a listening socket to another process of the same user, over an abstract Unix socket. Only Linux has those.

#[cfg(target_os = "linux")]
pub(super) use self::linux::{borrow, lend};

/// The start of each abstract name.
pub(super) const PREFIX: &str = "roomcast/";

#[cfg(not(target_os = "linux"))]
pub(super) async fn lend(_: &str, _: &std::net::TcpListener) {}

#[cfg(not(target_os = "linux"))]
pub(super) async fn borrow(_: &str) -> std::io::Result<std::net::TcpListener> {
    Err(std::io::ErrorKind::Unsupported.into())
}

#[cfg(target_os = "linux")]
mod linux {
    use std::io::{self, IoSlice, IoSliceMut};
    use std::net::TcpListener;
    use std::os::fd::{AsRawFd, FromRawFd, RawFd};
    use std::time::Duration;

    use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
    use tokio::io::Interest;
    use tokio::net::{UnixListener, UnixStream};
    use tokio::time::{sleep, timeout};

    use super::PREFIX;
    use crate::base::forks::open_withheld;

    /// How long a borrower waits for a lender, which may be stalled.
    const BORROW_TIMEOUT: Duration = Duration::from_secs(1);
    /// The pause after a failed `accept`. The process may have too many open files.
    const ERROR_PAUSE: Duration = Duration::from_millis(100);

    /// Gives a copy of `listener` to each process of this user that asks for `name`.
    pub(crate) async fn lend(name: &str, listener: &TcpListener) {
        // Without a lender, a sibling binds the port once it is free.
        let Ok(borrowers) = open_withheld(|| UnixListener::bind(format!("\0{PREFIX}{name}"))) else { return };
        loop {
            match borrowers.accept().await {
                // A new connection's buffer is empty, so this does not have to wait.
                Ok((stream, _)) => _ = check_user(&stream).and_then(|()| send(&stream, listener)),
                Err(_) => sleep(ERROR_PAUSE).await,
            }
        }
    }

    pub(crate) async fn borrow(name: &str) -> io::Result<TcpListener> {
        let borrowing = async {
            let stream = UnixStream::connect(format!("\0{PREFIX}{name}")).await?;
            check_user(&stream)?;
            stream.async_io(Interest::READABLE, || open_withheld(|| receive(&stream))).await
        };
        timeout(BORROW_TIMEOUT, borrowing).await?
    }

    /// An abstract socket has no file permissions.
    fn check_user(stream: &UnixStream) -> io::Result<()> {
        let is_same = stream.peer_cred()?.uid() == rustix::process::geteuid().as_raw();
        if is_same { Ok(()) } else { Err(io::ErrorKind::PermissionDenied.into()) }
    }

    fn send(stream: &UnixStream, listener: &TcpListener) -> io::Result<()> {
        let descriptors = [listener.as_raw_fd()];
        let control = [ControlMessage::ScmRights(&descriptors)];
        sendmsg::<()>(stream.as_raw_fd(), &[IoSlice::new(&[0])], &control, MsgFlags::MSG_NOSIGNAL, None)?;
        Ok(())
    }

    fn receive(stream: &UnixStream) -> io::Result<TcpListener> {
        let mut byte = [0];
        let mut data = [IoSliceMut::new(&mut byte)];
        let mut control = nix::cmsg_space!(RawFd);
        let message =
            recvmsg::<()>(stream.as_raw_fd(), &mut data, Some(&mut control), MsgFlags::MSG_CMSG_CLOEXEC)?;
        if let Some(ControlMessageOwned::ScmRights(descriptors)) = message.cmsgs()?.next()
            && let [descriptor] = descriptors[..]
        {
            #[expect(
                unsafe_code,
                reason = "the kernel has just opened this descriptor, and nothing else owns it"
            )]
            return Ok(unsafe { TcpListener::from_raw_fd(descriptor) });
        }
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}
