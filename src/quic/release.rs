//! Tells when a socket has been closed, so that its port is free.
//!
//! The socket's own reference count cannot tell: it is zero while another thread is still closing the socket, and quinn's pollers bypass
//! the socket's wrappers.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use quinn::{AsyncUdpSocket, UdpPoller};

use super::layer::SocketLayer;

pub(super) struct Release(Weak<()>);

impl Release {
    pub(super) fn track(socket: Arc<dyn AsyncUdpSocket>) -> (Self, Arc<dyn AsyncUdpSocket>) {
        let token = Arc::new(());
        (Self(Arc::downgrade(&token)), Tracked { inner: socket, token }.into_socket())
    }

    pub(super) fn is_complete(&self) -> bool {
        self.0.strong_count() == 0
    }
}

/// A socket or one of its pollers.
#[derive(Debug)]
struct Tracked<T> {
    inner: T,
    /// Declared last, so that it is dropped last.
    token: Arc<()>,
}

impl SocketLayer for Tracked<Arc<dyn AsyncUdpSocket>> {
    fn socket(&self) -> &Arc<dyn AsyncUdpSocket> {
        &self.inner
    }

    fn create_io_poller(&self) -> Pin<Box<dyn UdpPoller>> {
        let inner = Arc::clone(&self.inner).create_io_poller();
        Box::pin(Tracked { inner, token: Arc::clone(&self.token) })
    }
}

impl UdpPoller for Tracked<Pin<Box<dyn UdpPoller>>> {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner.as_mut().poll_writable(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::endpoint::async_socket;

    #[tokio::test]
    async fn a_socket_with_a_poller_is_not_released() {
        let socket = std::net::UdpSocket::bind(("127.0.0.1", crate::tests::reserve_ports())).unwrap();
        let socket = async_socket(socket).unwrap();
        let addr = socket.local_addr().unwrap();
        let (release, socket) = Release::track(socket);
        let poller = socket.create_io_poller();
        assert!(std::net::UdpSocket::bind(addr).is_err());
        assert!(!release.is_complete());
        drop(poller);
        assert!(release.is_complete());
    }

    #[test]
    fn a_socket_that_is_being_closed_is_not_released() {
        struct Closing(Release);
        impl Drop for Closing {
            fn drop(&mut self) {
                assert!(!self.0.is_complete());
            }
        }
        let token = Arc::new(());
        drop(Tracked { inner: Closing(Release(Arc::downgrade(&token))), token });
    }
}
