//! Decides when a new server is ready for clients: when bootstrap is complete, or when it finds no other server (pure).
//!
//! Invariant: [`Readiness::Ready`] is final.

use super::hosting::Hosting;

/// How long after startup to wait for dials in progress.
pub(super) const REACHING_MS: u64 = 200;
/// After this time, a server that finds no other is ready.
const LONELY_MS: u64 = 10_000;
/// The timeout that applies instead while DNS serves [stale responses](crate::gossip::discovery::Discovery::is_behind).
pub(crate) const UNLISTED_MS: u64 = super::discovery::CACHED_TIME.as_secs() * 1000;
/// The timeout while other servers may be running but do not respond, because a firewall drops packets or a machine is gone. During a
/// rolling update, each new server would otherwise form its own cluster. A container waits no longer, because its host does not know
/// that it is not ready, and has removed the old servers.
pub(super) const SILENCE_MS: u64 = 120_000;
/// The same in a pod. Kubernetes reports a rolling update as failed after 10 minutes, and replaces the pods of a machine that has gone.
const POD_SILENCE_MS: u64 = 900_000;
/// How long new servers that reach only each other wait for silent hosts that the DNS lists.
pub(super) const ISLAND_MS: u64 = 30_000;

/// A new server's progress towards readiness.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Readiness {
    /// It has found no other server yet.
    #[default]
    Looking,
    /// It is a pod or a container, and waits until its seeds list it.
    Unlisted,
    /// Other servers may be running, but do not respond. The text describes the remedy.
    Unanswered(String),
    /// It has found servers, and waits for member lists from all the servers that they list.
    Bootstrap,
    /// Bootstrap is complete, or this is the first server. This state is final.
    Ready,
    /// No server that it found can link to it, for this reason.
    Refused(String),
}

/// The situation of a server without any link.
pub(crate) enum Alone {
    /// No server that it found can link to it, for this reason.
    Refused(String),
    /// The seeds lead only to this server.
    First,
    /// The DNS does not list this server yet, so other new servers may be missing there, too.
    Unlisted,
    /// Other servers may be running, but do not respond. The text lists the attempts.
    Unanswered(String),
    /// The seeds have only just begun to give addresses, and may have omitted some. Or the other servers have yet to dial their only seed.
    Unsure,
    /// It may still find another server.
    Looking,
}

impl Readiness {
    /// The operator-facing explanation of [`Unlisted`](Self::Unlisted).
    pub(crate) fn why_unlisted(hosting: Hosting) -> &'static str {
        if hosting == Hosting::Pod {
            "the DNS does not list this pod yet, so other new pods may be missing too; it can serve a cached response for 30 s"
        } else {
            "the seeds do not list this container yet, so other new containers may be missing too; it waits for up to 40 s"
        }
    }

    /// Whether a server's report has that explanation.
    #[cfg(any(feature = "cli", feature = "bridge"))]
    pub(crate) fn is_unlisted(reason: &str) -> bool {
        [Hosting::Pod, Hosting::Container].map(Self::why_unlisted).contains(&reason)
    }

    /// Returns the next readiness state. `is_bootstrapped` is whether bootstrap is complete. `alone` is `Some` if this server has no link. A pod
    /// waits longer for a response.
    ///
    /// If all other servers refuse this one, it is misconfigured. It then does not become ready, because it would take clients that belong
    /// to the cluster.
    /// New servers with the same wrong secret or cluster name can find each other, however, and then only warn.
    pub(crate) fn next(
        self,
        now_ms: u64,
        is_bootstrapped: bool,
        is_emitter: bool,
        hosting: Hosting,
        alone: Option<impl FnOnce() -> Alone>,
    ) -> Self {
        if self == Self::Ready || is_emitter && alone.is_none() {
            return self;
        }
        let silence_ms = if hosting == Hosting::Pod { POD_SILENCE_MS } else { SILENCE_MS };
        match alone.map(|alone| alone()) {
            None if is_bootstrapped => Self::Ready,
            None => Self::Bootstrap,
            Some(Alone::Refused(reason)) => Self::Refused(reason),
            Some(_) if is_emitter => Self::Looking,
            Some(Alone::First) => Self::Ready,
            Some(Alone::Unlisted) if now_ms < UNLISTED_MS => Self::Unlisted,
            Some(Alone::Unsure) => Self::Looking,
            Some(_) if now_ms < LONELY_MS => Self::Looking,
            Some(Alone::Unanswered(tried)) if now_ms < silence_ms => Self::Unanswered(format!(
                "other servers may run, but none answers: {tried}; allow UDP and DNS traffic, or remove seeds without a server; otherwise \
                 this server starts alone and is ready {} minutes after startup",
                silence_ms / 60_000
            )),
            Some(_) => Self::Ready,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_without_a_link_is_the_first_one_or_looks_for_others() {
        let decide = |is_emitter, now_ms, alone| {
            Readiness::Looking.next(now_ms, false, is_emitter, Hosting::Machine, Some(|| alone))
        };
        assert_eq!(decide(false, 0, Alone::First), Readiness::Ready);
        assert_eq!(decide(false, LONELY_MS - 1, Alone::Looking), Readiness::Looking);
        assert_eq!(decide(false, LONELY_MS, Alone::Looking), Readiness::Ready);
        assert_eq!(decide(false, UNLISTED_MS - 1, Alone::Unlisted), Readiness::Unlisted);
        assert_eq!(decide(false, UNLISTED_MS, Alone::Unlisted), Readiness::Ready);
        assert_eq!(decide(false, UNLISTED_MS, Alone::Unsure), Readiness::Looking);
        assert_eq!(decide(true, 0, Alone::First), Readiness::Looking);
        assert_eq!(decide(true, LONELY_MS, Alone::Looking), Readiness::Looking);
        let refused = Readiness::Refused("another secret".into());
        for before in [Readiness::Looking, refused.clone()] {
            let alone = || Alone::Refused("another secret".into());
            assert_eq!(before.next(2 * LONELY_MS, false, false, Hosting::Machine, Some(alone)), refused);
        }
    }

    /// Silence may be caused by a firewall, in which case a rolling update must not proceed. A deleted machine is silent too, hence the
    /// timeout.
    #[test]
    fn a_server_waits_longer_for_others_that_do_not_answer() {
        for (hosting, limit_ms) in
            [(Hosting::Machine, SILENCE_MS), (Hosting::Container, SILENCE_MS), (Hosting::Pod, POD_SILENCE_MS)]
        {
            let alone = || Alone::Unanswered("10.0.0.1:1 (no answer)".into());
            let decide = |before: Readiness, now_ms| before.next(now_ms, false, false, hosting, Some(alone));
            assert_eq!(decide(Readiness::Looking, LONELY_MS - 1), Readiness::Looking);
            for now_ms in [LONELY_MS, limit_ms - 1] {
                let Readiness::Unanswered(reason) = decide(Readiness::Looking, now_ms) else {
                    panic!("{now_ms}")
                };
                let limit = format!("ready {} minutes after", limit_ms / 60_000);
                assert!(reason.contains("10.0.0.1:1 (no answer)") && reason.contains(&limit), "{reason}");
            }
            assert_eq!(decide(Readiness::Looking, limit_ms), Readiness::Ready);
            assert_eq!(
                decide(Readiness::Ready, LONELY_MS),
                Readiness::Ready,
                "a server that was ready stays ready"
            );
            // It is now known that no server is there.
            let waiting = decide(Readiness::Looking, LONELY_MS);
            let looking = || Alone::Looking;
            assert_eq!(waiting.next(LONELY_MS, false, false, hosting, Some(looking)), Readiness::Ready);
            let emitter = Readiness::Looking.next(POD_SILENCE_MS, false, true, hosting, Some(alone));
            assert_eq!(emitter, Readiness::Looking);
        }
    }

    #[test]
    fn a_linked_server_is_ready_when_bootstrap_is_complete() {
        let decide = |before: Readiness, is_bootstrapped| {
            before.next(10, is_bootstrapped, false, Hosting::Machine, None::<fn() -> Alone>)
        };
        assert_eq!(decide(Readiness::Looking, false), Readiness::Bootstrap);
        assert_eq!(decide(Readiness::Bootstrap, true), Readiness::Ready);
        assert_eq!(decide(Readiness::Ready, false), Readiness::Ready, "this is final");
    }
}
