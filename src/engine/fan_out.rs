//! The order in which a broadcast goes to local clients and to other servers (pure).

/// With more local recipients, other servers get a broadcast first. `LARGE_ROOM` in `nodejs/lib/outgoing.ts` is the same.
pub(crate) const LARGE_ROOM: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FanOut {
    /// No reaction from another server can overtake the broadcast.
    LocalFirst,
    /// All servers deliver at the same time. Otherwise the link's task would also queue behind the tasks of all local recipients.
    /// The cost is that another server's reaction can reach a local recipient before the broadcast itself.
    PeersFirst,
}

impl FanOut {
    pub(crate) fn for_recipients(local: usize) -> Self {
        if local > LARGE_ROOM { Self::PeersFirst } else { Self::LocalFirst }
    }

    pub(crate) fn run<L, P>(self, local: impl FnOnce() -> L, peers: impl FnOnce() -> P) -> (L, P) {
        match self {
            Self::LocalFirst => (local(), peers()),
            Self::PeersFirst => {
                let sent = peers();
                (local(), sent)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn other_servers_come_first_only_for_large_rooms() {
        let turns = |recipients| {
            let turn = Cell::new(0);
            let next = || turn.replace(turn.get() + 1);
            FanOut::for_recipients(recipients).run(next, next)
        };
        assert_eq!(turns(LARGE_ROOM), (0, 1));
        assert_eq!(turns(LARGE_ROOM + 1), (1, 0));
    }
}
