//! Sends descriptors to other processes of the same user, over abstract Unix sockets. Only Linux has those.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};

/// The size of a control message with one descriptor.
const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(1));
/// The pause after a failed `accept`. The process may have too many open files.
pub(super) const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// An abstract socket has no file permissions.
pub(super) fn check_user(socket: &impl AsFd) -> io::Result<()> {
    let is_same = getsockopt(socket, PeerCredentials)?.uid() == rustix::process::geteuid().as_raw();
    if is_same { Ok(()) } else { Err(io::ErrorKind::PermissionDenied.into()) }
}

/// Sends a copy of `descriptor`. `data` must not be empty.
pub(super) fn send(socket: &impl AsFd, descriptor: BorrowedFd<'_>, data: &[u8]) -> io::Result<()> {
    let (descriptors, mut space) = ([descriptor], [MaybeUninit::uninit(); CONTROL_BYTES]);
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    sendmsg(socket, &[IoSlice::new(data)], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Returns the length of the data, which is 0 at the end. At the limit of open files, the kernel closes the descriptor.
pub(super) fn receive(socket: &impl AsFd, data: &mut [u8]) -> io::Result<(usize, Option<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let message = recvmsg(socket, &mut [IoSliceMut::new(data)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let descriptor = match control.drain().next() {
        Some(RecvAncillaryMessage::ScmRights(descriptors)) => descriptors.last(),
        _ => None,
    };
    Ok((message.bytes, descriptor))
}
