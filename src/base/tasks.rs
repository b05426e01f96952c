//! Starts tasks that have no result.
//!
//! For each type of task, the compiler generates another copy of tokio's code for tasks. Boxed tasks all have one type, so this crate
//! compiles in 42 s instead of 47 s (`cargo build --profile addon --timings`, two cores).

use std::pin::Pin;

use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// Runs `task` in the runtime of the caller.
pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    spawn_on(&Handle::current(), task)
}

pub(crate) fn spawn_on(runtime: &Handle, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    let task: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(task);
    runtime.spawn(task)
}
