//! Calls the application's function that names the key of a request.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use axum::http::request::Parts;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::engine::keys::release::Step;
use crate::engine::keys::search::{MAX_WAITING, WAIT_MS};
use crate::engine::keys::{Key, KeyError};
use crate::engine::stats::counters::Warning;

type Read = dyn Fn(&Parts) -> Option<String> + Send + Sync;
type LookUp = dyn Fn(Parts) -> Step<Result<Option<String>, String>> + Send + Sync;

pub(super) enum KeyOf {
    Read(Box<Read>),
    /// Its calls have the limits of the wait for a holder.
    LookUp {
        function: Box<LookUp>,
        slots: Semaphore,
        failures: Warning,
    },
}

impl KeyOf {
    pub(super) fn look_up(function: Box<LookUp>) -> Self {
        Self::LookUp { function, slots: Semaphore::new(MAX_WAITING), failures: Warning::default() }
    }

    pub(super) async fn call(&self, request: &Parts) -> Result<Option<Key>, KeyError> {
        let name = match self {
            Self::Read(function) => {
                catch_unwind(AssertUnwindSafe(|| function(request))).map_err(|_| KeyError::Invalid)?
            }
            Self::LookUp { function, slots, failures } => {
                let _slot = slots.try_acquire().map_err(|_| KeyError::Busy)?;
                // In a task of its own, so that a panic is an error.
                let lookup = AbortOnDropHandle::new(tokio::spawn(function(request.clone())));
                let result = timeout(Duration::from_millis(WAIT_MS), lookup).await;
                let result = result.unwrap_or_else(|_| Ok(Err("it has not ended in time".to_owned())));
                result.map_err(|_| KeyError::Invalid)?.map_err(|error| {
                    if failures.is_due() {
                        tracing::warn!(error, "the lookup of a key has failed, so its request is refused");
                    }
                    KeyError::Lookup
                })?
            }
        };
        name.filter(|name| !name.is_empty()).map(|name| Key::new(&name)).transpose()
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use axum::http::Request;
    use futures_util::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_lookup_that_fails_or_waits_beyond_a_limit_refuses_its_request() {
        let key_of = KeyOf::look_up(Box::new(|request| {
            Box::pin(async move {
                match request.uri.path() {
                    "/alias" => Ok(Some("pad".to_owned())),
                    "/down" => Err("no database".to_owned()),
                    "/panic" => panic!("a bad id"),
                    _ => pending().await,
                }
            })
        }));
        let call = async |path| {
            let key = key_of.call(&Request::get(path).body(()).unwrap().into_parts().0).await;
            key.map(|key| key.unwrap().name.to_string())
        };
        let results = join_all(["/alias", "/down", "/panic"].map(&call)).await;
        assert_eq!(results, [Ok("pad".to_owned()), Err(KeyError::Lookup), Err(KeyError::Invalid)]);
        let results = join_all((0..=MAX_WAITING).map(|_| call("/stuck"))).await;
        let count = |error| results.iter().filter(|it| **it == Err(error)).count();
        assert_eq!([KeyError::Lookup, KeyError::Busy].map(count), [MAX_WAITING, 1]);
    }
}
