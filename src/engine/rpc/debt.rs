//! Which absent servers owe a call an answer (pure). A call succeeds only with every answer that it is owed.
//!
//! | the server | an acknowledged emit | an acknowledged server event | a list |
//! |---|---|---|---|
//! | ended before the call | owes nothing | owes nothing | owes nothing |
//! | ends during the call | owes, if it had selected clients | owes, if its handler may have begun | owes nothing |
//! | is silent | is awaited, if it has selected clients | is awaited, unless it cannot return since before the call | is awaited, unless it seems dead and has no selected clients |
//!
//! Any other query waits for no server without a link.

use super::missing::MissingReason;
use super::open::Class;
use crate::rooms::routes::Members;

/// What has become of a server that has not finished responding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Absence {
    /// It has not acknowledged the request, or an earlier frame, for a while.
    Quiet,
    /// It has had no link for some seconds, but other servers reach it.
    Unreachable,
    /// It seems dead, and may return.
    Dead,
    /// Its process has ended, or this server has given up on it.
    Ended,
    /// It has refused the request, or frames were lost.
    Failed(MissingReason),
}

/// What the requester knows of such a server.
#[derive(Debug, Clone, Copy)]
pub(super) struct Facts {
    /// Whether it had selected clients at any time since the call.
    pub(super) members: Members,
    /// Whether it was absent in this way before the call.
    pub(super) is_before_call: bool,
    /// Whether a link has carried the request to it, and nothing shows that it ended before it read the request.
    pub(super) may_have_begun: bool,
    /// Whether it has had a link to this server, or others list it.
    pub(super) may_have_run: bool,
    /// Whether it has left, and all its frames have arrived. Such a server has failed each call that it had begun.
    pub(super) has_finished: bool,
    /// Whether it may answer yet: its port is not closed, and its outage is not longer than messages wait for it.
    pub(super) may_return: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Debt {
    /// The call goes on waiting for the server.
    Awaited,
    /// The call is complete without the server.
    Excused(MissingReason),
    /// The call has failed.
    Owed(MissingReason),
}

pub(super) fn judge(class: Class, absence: Absence, facts: Facts) -> Debt {
    let reason = match absence {
        Absence::Quiet | Absence::Unreachable => MissingReason::Unreachable,
        Absence::Dead | Absence::Ended => MissingReason::Left,
        Absence::Failed(reason) => reason,
    };
    let owed_if = |is_owed| if is_owed { Debt::Owed(reason) } else { Debt::Excused(reason) };
    let awaited_if = |is_awaited| if is_awaited { Debt::Awaited } else { Debt::Excused(reason) };
    match (class, absence) {
        (Class::Acks { .. } | Class::Event, Absence::Ended) if facts.is_before_call => owed_if(false),
        (Class::Acks { .. } | Class::Event, Absence::Dead | Absence::Ended) if !facts.may_have_run => {
            owed_if(false)
        }

        (Class::Acks { .. }, Absence::Ended) => match facts.members {
            Members::None => owed_if(false),
            Members::Unknown => owed_if(!facts.has_finished),
            Members::Some => owed_if(true),
        },
        (Class::Acks { .. }, Absence::Failed(_)) => owed_if(facts.members != Members::None),
        (Class::Acks { .. }, _) => awaited_if(facts.members != Members::None),

        (Class::Event, Absence::Ended) => owed_if(facts.may_have_begun),
        (Class::Event, Absence::Dead) => awaited_if(!facts.is_before_call || facts.may_return),
        (Class::Event, Absence::Unreachable) | (_, Absence::Quiet) => Debt::Awaited,

        (Class::List, Absence::Dead) => {
            awaited_if(facts.may_return && facts.may_have_run && facts.members != Members::None)
        }
        (Class::List, Absence::Unreachable) if facts.may_return => Debt::Awaited,

        // The clients of a dead server have gone.
        _ => owed_if(reason != MissingReason::Left),
    }
}

#[cfg(test)]
mod tests {
    use super::Absence::{Dead, Ended, Failed, Quiet, Unreachable};
    use super::*;

    const ACKS: Class = Class::Acks { target: 0 };
    const SELECTED: Facts = Facts {
        members: Members::Some,
        is_before_call: false,
        may_have_begun: true,
        may_have_run: true,
        has_finished: false,
        may_return: true,
    };
    const EMPTY: Facts = Facts { members: Members::None, ..SELECTED };
    const UNKNOWN: Facts = Facts { members: Members::Unknown, ..SELECTED };
    const EARLIER: Facts = Facts { is_before_call: true, ..SELECTED };
    const BUSY: Absence = Failed(MissingReason::Busy);

    #[test]
    fn each_absence_has_its_debt() {
        let cases = [
            (ACKS, Ended, EARLIER, "excused"),
            (ACKS, Ended, SELECTED, "owed"),
            (ACKS, Ended, Facts { may_have_begun: false, ..SELECTED }, "owed"),
            (ACKS, Ended, EMPTY, "excused"),
            (ACKS, Ended, UNKNOWN, "owed"),
            (ACKS, Ended, Facts { has_finished: true, ..UNKNOWN }, "excused"),
            (ACKS, Dead, EARLIER, "awaited"),
            (ACKS, Dead, Facts { may_have_run: false, ..UNKNOWN }, "excused"),
            (ACKS, Unreachable, UNKNOWN, "awaited"),
            (ACKS, Quiet, SELECTED, "awaited"),
            (ACKS, Quiet, EMPTY, "excused"),
            (ACKS, BUSY, SELECTED, "owed"),
            (ACKS, BUSY, EMPTY, "excused"),
            (ACKS, Failed(MissingReason::Failed), EMPTY, "excused"),
            (Class::Event, Ended, EARLIER, "excused"),
            (Class::Event, Ended, EMPTY, "owed"),
            (Class::Event, Ended, Facts { may_have_begun: false, ..EMPTY }, "excused"),
            (Class::Event, Dead, EARLIER, "awaited"),
            (Class::Event, Dead, Facts { may_return: false, ..EARLIER }, "excused"),
            (Class::Event, Dead, EMPTY, "awaited"),
            (Class::Event, Unreachable, EARLIER, "awaited"),
            (Class::Event, Quiet, EMPTY, "awaited"),
            (Class::Event, BUSY, EMPTY, "owed"),
            (Class::List, Ended, SELECTED, "excused"),
            (Class::List, Dead, EARLIER, "awaited"),
            (Class::List, Dead, UNKNOWN, "awaited"),
            (Class::List, Dead, EMPTY, "excused"),
            (Class::List, Dead, Facts { may_return: false, ..SELECTED }, "excused"),
            (Class::List, Dead, Facts { may_have_run: false, ..UNKNOWN }, "excused"),
            (Class::List, Unreachable, EMPTY, "awaited"),
            (Class::List, Unreachable, Facts { may_return: false, ..EMPTY }, "owed"),
            (Class::List, Quiet, EMPTY, "awaited"),
            (Class::List, BUSY, EMPTY, "owed"),
            (Class::Query, Ended, SELECTED, "excused"),
            (Class::Query, Dead, SELECTED, "excused"),
            (Class::Query, Unreachable, EMPTY, "owed"),
            (Class::Query, Quiet, EMPTY, "awaited"),
        ];
        for (class, absence, facts, expected) in cases {
            let debt = match judge(class, absence, facts) {
                Debt::Awaited => "awaited",
                Debt::Excused(_) => "excused",
                Debt::Owed(_) => "owed",
            };
            assert_eq!(debt, expected, "{class:?}, {absence:?}, {facts:?}");
        }
    }
}
