//! Spawns tasks that return no result.
//!
//! The compiler monomorphizes tokio's task code for each future type. Boxed futures share one type, so this crate compiles about a tenth
//! faster.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};

use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// Sets its flag if it is dropped by a panic.
pub(crate) struct PanicFlag(pub(crate) Arc<AtomicBool>);

impl Drop for PanicFlag {
    fn drop(&mut self) {
        self.0.fetch_or(std::thread::panicking(), Ordering::Relaxed);
    }
}

/// Spawns `task` on the caller's runtime.
pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    spawn_on(&Handle::current(), task)
}

pub(crate) fn spawn_on(runtime: &Handle, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    let task: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(task);
    runtime.spawn(task)
}

/// Like [`spawn`], but polls the task once before it returns, so that tasks start in the order of the calls.
pub(crate) fn start(task: impl Future<Output = ()> + Send + 'static) {
    let mut task = Box::pin(task);
    if task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
        spawn(task);
    }
}

/// Waits until a condition holds. Each change of its result must wake the waiters of `changed`. Cancel safe.
pub(crate) async fn until(changed: &tokio::sync::Notify, holds: impl Fn() -> bool) {
    loop {
        let next = changed.notified();
        if holds() {
            return;
        }
        next.await;
    }
}

/// Continues after the other ready tasks. Unlike `yield_now`, this lets other threads take the task over, so a handler that blocks this
/// thread does not stop it.
pub(crate) async fn requeue() {
    let mut is_queued = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut is_queued, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
