//! The states that a timeline draws as spans.

/// The state of a process, a link or a network path. Within each group, a later variant is worse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SpanState {
    Running,
    Leaving,
    Frozen,

    Up,
    Suspect,
    Down,
    Dead,

    Degraded,
    Cut,
}

impl SpanState {
    /// The word in tooltips, which is also the CSS class.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Leaving => "leaving",
            Self::Frozen => "frozen",
            Self::Up => "up",
            Self::Suspect => "suspect",
            Self::Down => "down",
            Self::Dead => "dead",
            Self::Degraded => "degraded",
            Self::Cut => "cut",
        }
    }
}
