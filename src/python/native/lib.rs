//! The extension module `roomcast._native`, which converts between Python and `roomcast::bridge`. `_native.pyi` has its types.
//!
//! Rust never calls Python: it queues a message, and makes a socket readable. A method with the argument `id` returns at once, and its
//! result is a message with that number.

mod cluster;
mod listeners;
mod namespace;
mod node;
#[cfg(target_os = "linux")]
mod passing;
mod rebalance;
#[cfg(unix)]
mod signals;

use pyo3::exceptions::{PyRuntimeError, PyValueError};
use pyo3::prelude::*;
use roomcast::{bridge, cli, client, parse};

pyo3::create_exception!(roomcast, Error, PyRuntimeError, "The base class of roomcast's errors.");

fn failed(reason: impl ToString) -> PyErr {
    Error::new_err(reason.to_string())
}

/// Keeps an object alive, also while the interpreter shuts down.
#[pyfunction]
fn never_free(value: Py<PyAny>) {
    std::mem::forget(value);
}

/// Blocks this thread, whatever monkey patching has done to Python's own functions.
#[pyfunction]
#[expect(clippy::disallowed_methods, reason = "the caller polls a condition")]
fn sleep(py: Python<'_>, ms: u64) {
    py.detach(|| std::thread::sleep(std::time::Duration::from_millis(ms)));
}

/// Parses a byte size, like `64MiB`.
#[pyfunction]
fn read_bytes(text: &str) -> Option<usize> {
    parse::bytes(text)
}

/// The seconds of a value of `ROOMCAST_DRAIN_TIMEOUT`. An invalid one gives the default, because the start of a server reports it.
#[pyfunction]
fn read_drain_seconds(text: &str) -> f64 {
    parse::duration(text).unwrap_or_else(|| roomcast::Config::default().drain_timeout).as_secs_f64()
}

/// The value of a setting without quotes and whitespace. Empty if it is blank.
#[pyfunction]
fn read_text(text: &str) -> &str {
    parse::plain(text)
}

/// Hides the secrets in a text for an error message.
#[pyfunction]
fn redact(text: &str) -> String {
    bridge::redact(text)
}

/// Fails for a reserved event name.
#[pyfunction]
fn check_event(name: &str) -> PyResult<()> {
    bridge::check_event(name).map_err(failed)
}

/// Fails for a key that is empty or too long.
#[pyfunction]
fn check_key(key: &str) -> PyResult<()> {
    bridge::Keys::check(key).map_err(|error| PyValueError::new_err(error.to_string()))
}

/// Runs the `roomcast` command line, and returns its exit code.
#[pyfunction]
fn run_command(py: Python<'_>, args: Vec<std::ffi::OsString>) -> u8 {
    py.detach(|| cli::run(std::iter::once("roomcast".into()).chain(args)))
}

#[cfg(unix)]
extern "C" fn before_fork() {
    bridge::before_fork();
}

#[cfg(unix)]
extern "C" fn after_fork() {
    bridge::after_fork();
}

/// The C library calls this in every forked child, also if the fork has bypassed Python's hooks.
#[cfg(unix)]
extern "C" fn on_fork() {
    bridge::release_in_child();
}

#[pymodule(gil_used = true)]
fn _native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    #[cfg(unix)]
    #[expect(
        unsafe_code,
        reason = "the child's handler takes no lock, and Python never unloads an extension module"
    )]
    unsafe {
        libc::pthread_atfork(Some(before_fork), Some(after_fork), Some(on_fork));
    }
    module.add("VERSION", env!("CARGO_PKG_VERSION"))?;
    module.add("CLIENT_MODULE", client::MODULE)?;
    module.add("CLIENT_SCRIPT", client::SCRIPT)?;
    module.add("CLIENT_CONTENT_TYPE", client::CONTENT_TYPE)?;
    module.add("REQUEST_SECONDS", bridge::REQUEST_TIME.as_secs_f64())?;
    module.add("CLIENTS_SECONDS", roomcast::config::DrainConfig::default().clients_timeout.as_secs_f64())?;
    module.add("Error", module.py().get_type::<Error>())?;
    module.add_function(wrap_pyfunction!(listeners::listeners, module)?)?;
    #[cfg(unix)]
    module.add_function(wrap_pyfunction!(listeners::close_listener, module)?)?;
    #[cfg(unix)]
    module.add_function(wrap_pyfunction!(listeners::ignore_handshakes, module)?)?;
    module.add_function(wrap_pyfunction!(read_text, module)?)?;
    module.add_function(wrap_pyfunction!(check_event, module)?)?;
    module.add_function(wrap_pyfunction!(check_key, module)?)?;
    module.add_function(wrap_pyfunction!(never_free, module)?)?;
    module.add_function(wrap_pyfunction!(read_bytes, module)?)?;
    module.add_function(wrap_pyfunction!(read_drain_seconds, module)?)?;
    module.add_function(wrap_pyfunction!(redact, module)?)?;
    module.add_function(wrap_pyfunction!(run_command, module)?)?;
    module.add_function(wrap_pyfunction!(sleep, module)?)?;
    #[cfg(unix)]
    module.add_class::<signals::Signals>()?;
    module.add_class::<cluster::ClusterNamespace>()?;
    module.add_class::<cluster::Subscription>()?;
    module.add_class::<cluster::Watch>()?;
    module.add_class::<namespace::Backlog>()?;
    module.add_class::<namespace::JoinWindow>()?;
    module.add_class::<namespace::Namespace>()?;
    #[cfg(target_os = "linux")]
    module.add_class::<passing::Passing>()?;
    module.add_class::<rebalance::SessionTable>()?;
    module.add_class::<node::Node>()
}
