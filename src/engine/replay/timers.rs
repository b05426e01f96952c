//! The periodic work of the replay driver (pure).

#[derive(Debug, Clone, Copy)]
pub(crate) enum Timer {
    /// Updates the ledger with the link states.
    Peers,
    /// Drops expired messages.
    Expiry,
    /// Warns of a linked server that does not respond.
    LagWarning,
    /// Sends the removals of this server's clients to the other servers.
    Removals,
    /// Reports message loss to the clients.
    GapReport,
}

/// When each timer may fire next, on the clock for timeouts.
#[derive(Debug, Default)]
pub(crate) struct TimerTable([u64; Timer::GapReport as usize + 1]);

impl TimerTable {
    pub(crate) fn due_ms(&self, timer: Timer) -> u64 {
        self.0[timer as usize]
    }

    pub(crate) fn is_due(&self, timer: Timer, now_ms: u64) -> bool {
        self.0[timer as usize] <= now_ms
    }

    /// Returns whether a timer is due, and then restarts it.
    pub(crate) fn fire(&mut self, timer: Timer, now_ms: u64) -> bool {
        let is_due = self.is_due(timer, now_ms);
        if is_due {
            self.0[timer as usize] = now_ms
                + match timer {
                    Timer::Removals => 20,
                    Timer::Peers => 200,
                    Timer::Expiry | Timer::GapReport => 1_000,
                    Timer::LagWarning => 10_000,
                };
        }
        is_due
    }
}
