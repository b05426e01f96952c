//! Limits each kind of request on the status port, so that one kind starves neither the others nor the probes.
//! A request that does not get its turn in time gets status 503 with `Retry-After`, and has no effect.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::http::StatusCode;
use axum::http::header::RETRY_AFTER;
use axum::response::{IntoResponse, Response};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};

use crate::engine::stats::counters::Warning;

const MAX_EMITS: usize = 384;
/// Of the emits: those that wait for a flush, which takes seconds after a machine has failed.
const MAX_FLUSHES: usize = 128;
/// Of the emits: those whose body is large or a stream, while it is in memory.
const MAX_UPLOADS: usize = 64;
const MAX_SURVEYS: usize = 64;
const MAX_REPORTS: usize = 64;
/// How long a request waits for its turn, so that a burst on a healthy server passes.
const PATIENCE: Duration = Duration::from_millis(1_500);
/// No request waits for this long after a refusal, because waiting requests occupy the connections that probes need.
const OVERLOAD_TIME: Duration = Duration::from_secs(5);

pub(crate) struct RequestLimits {
    pub(crate) emits: Limit,
    pub(crate) flushes: Limit,
    pub(crate) uploads: Limit,
    pub(crate) surveys: Limit,
    pub(crate) reports: Limit,
}

pub(crate) struct Limit {
    kind: &'static str,
    permits: Semaphore,
    refused_at: Mutex<Option<Instant>>,
    refusals: AtomicU64,
    warning: Warning,
}

/// The response to a request beyond its limit.
pub(crate) struct Busy(&'static str);

impl Default for RequestLimits {
    fn default() -> Self {
        Self {
            emits: Limit::new("emits", MAX_EMITS),
            flushes: Limit::new("emits that wait for a flush", MAX_FLUSHES),
            uploads: Limit::new("emits with a large or streamed body", MAX_UPLOADS),
            surveys: Limit::new("requests for /cluster", MAX_SURVEYS),
            reports: Limit::new("status requests", MAX_REPORTS),
        }
    }
}

impl RequestLimits {
    pub(crate) fn refusals(&self) -> u64 {
        let Self { emits, flushes, uploads, surveys, reports } = self;
        [emits, flushes, uploads, surveys, reports].iter().map(|it| it.refusals.load(Ordering::Relaxed)).sum()
    }
}

impl Limit {
    fn new(kind: &'static str, permits: usize) -> Self {
        Self {
            kind,
            permits: Semaphore::new(permits),
            refused_at: Default::default(),
            refusals: Default::default(),
            warning: Default::default(),
        }
    }

    pub(crate) async fn enter(&self) -> Result<SemaphorePermit<'_>, Busy> {
        let is_overloaded = self.refused_at.lock().is_some_and(|at| at.elapsed() < OVERLOAD_TIME);
        let permit = if is_overloaded {
            self.permits.try_acquire().ok()
        } else {
            timeout(PATIENCE, self.permits.acquire()).await.ok().and_then(Result::ok)
        };
        permit.ok_or_else(|| {
            *self.refused_at.lock() = Some(Instant::now());
            self.refusals.fetch_add(1, Ordering::Relaxed);
            if self.warning.is_due() {
                tracing::warn!(
                    "the status port refuses requests with 503, because it has too many {}",
                    self.kind
                );
            }
            Busy(self.kind)
        })
    }
}

impl IntoResponse for Busy {
    fn into_response(self) -> Response {
        let reason =
            format!("this server has too many {}: the request had no effect, so repeat it later", self.0);
        (StatusCode::SERVICE_UNAVAILABLE, [(RETRY_AFTER, "1")], reason).into_response()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_burst_waits_for_its_turn_and_an_overload_is_refused_at_once() {
        let limit = Limit::new("tests", 1);
        let first = limit.enter().await;
        let (second, ()) = tokio::join!(limit.enter(), async move { drop(first) });
        let began = Instant::now();
        assert!(second.is_ok() && limit.enter().await.is_err() && limit.enter().await.is_err());
        assert_eq!((began.elapsed(), limit.refusals.load(Ordering::Relaxed)), (PATIENCE, 2));
        drop(second);
        assert!(limit.enter().await.is_ok());
    }
}
