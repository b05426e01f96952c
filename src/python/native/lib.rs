//! The extension module `roomcast._native`, which converts between Python and `roomcast::bridge`. `_native.pyi` has its types.
//!
//! Rust never calls Python: it queues a message, and makes a socket readable. A method with the argument `id` returns at once, and its
//! result is a message with that number.

mod cluster;
mod listeners;
mod namespace;
mod node;
#[cfg(unix)]
mod sigterm;

use pyo3::exceptions::PyRuntimeError;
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

/// Parses a byte size, like `64MiB`.
#[pyfunction]
fn read_bytes(text: &str) -> Option<usize> {
    parse::bytes(text)
}

/// Fails for a reserved event name.
#[pyfunction]
fn check_event(name: &str) -> PyResult<()> {
    bridge::check_event(name).map_err(failed)
}

/// Runs the `roomcast` command line, and returns its exit code.
#[pyfunction]
fn run_command(py: Python<'_>, args: Vec<std::ffi::OsString>) -> u8 {
    py.detach(|| cli::run(std::iter::once("roomcast".into()).chain(args)))
}

#[pymodule(gil_used = true)]
fn _native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add("VERSION", env!("CARGO_PKG_VERSION"))?;
    module.add("CLIENT_MODULE", client::MODULE)?;
    module.add("CLIENT_SCRIPT", client::SCRIPT)?;
    module.add("CLIENT_CONTENT_TYPE", client::CONTENT_TYPE)?;
    module.add("Error", module.py().get_type::<Error>())?;
    module.add_function(wrap_pyfunction!(listeners::listeners, module)?)?;
    module.add_function(wrap_pyfunction!(check_event, module)?)?;
    module.add_function(wrap_pyfunction!(never_free, module)?)?;
    module.add_function(wrap_pyfunction!(read_bytes, module)?)?;
    module.add_function(wrap_pyfunction!(run_command, module)?)?;
    #[cfg(unix)]
    module.add_class::<sigterm::Sigterm>()?;
    module.add_class::<cluster::ClusterNamespace>()?;
    module.add_class::<cluster::Subscription>()?;
    module.add_class::<cluster::Watch>()?;
    module.add_class::<namespace::Backlog>()?;
    module.add_class::<namespace::Namespace>()?;
    module.add_class::<node::Node>()
}
