//! Background runtimes that are independent of the test's runtime.

use std::ops::Deref;

use tokio::runtime::{Builder, Runtime};

/// A runtime with one worker thread. It may be dropped inside another runtime's task, because the drop does not wait for its tasks.
pub(crate) struct Background(Option<Runtime>);

impl Background {
    pub(crate) fn new() -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        Self(Some(runtime.expect("the runtime can be created")))
    }
}

impl Deref for Background {
    type Target = Runtime;

    fn deref(&self) -> &Runtime {
        self.0.as_ref().expect("the runtime is set until the drop")
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}
