//! Spawns tasks that return no result.
//!
//! The compiler monomorphizes tokio's task code for each future type. Boxed futures share one type, so this crate compiles about a tenth
//! faster.

use std::pin::Pin;

use std::task::{Context, Waker};

use tokio::runtime::Handle;
use tokio::task::JoinHandle;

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
