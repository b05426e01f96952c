//! The events after which clients are told "lost" or "unkept", and which clients each concerns (pure).
//!
//! A server logs each event once, and a long fence or broken link at both its start and its end. `docs/monitoring.md` has advice for the
//! causes that point to the setup.

/// [`describe`](Self::describe) explains each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    SecondEnd,
    /// The same event, for connected clients. It also follows a handover that has left out a crashed server.
    SecondEndBeforeRound,
    /// A server has ended without a complete handover after it had been alone, or had failed to send its copies.
    SingleCopy,
    EarlyEnd,
    Silent,
    CutOff,
    /// A server has become unreachable, or has linked again.
    BrokenLink,
    Omitted,
    Returned,
    Disputed,
    /// The fence has begun or ended.
    Fenced,
    Split,
    Alone,
    Displaced,
    Stall,
    EmitterGap,
    SplitEmitter,
    FrequentLosses,
    ClockBehind,
    ClockJump,
    WithoutReplay,
    InheritedLoss,
    InheritedUnkept,
    InheritedClockJump,
    LinkGap,
    /// Clients are told "lost", but "unkept" if the queue to Python was full.
    Undeliverable,
    UnknownIssuer,
}

/// The clients that a cause concerns, if their position is before its stamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Those that reconnect to any server.
    Returning,
    /// Those that are connected to this server.
    Connected,
    /// Both.
    All,
    /// Returning clients, which are told "unkept".
    Unkept,
    /// Those that have had no position since they joined a room.
    RecentJoins,
    /// The clients are known and are told at once, so no horizon moves.
    Direct,
}

impl Cause {
    /// Whether other servers inherit its effect.
    pub(crate) fn is_shared(self) -> bool {
        !matches!(self.scope(), Scope::Connected | Scope::Direct)
    }

    pub(crate) fn is_inherited(self) -> bool {
        matches!(self, Self::InheritedLoss | Self::InheritedUnkept | Self::InheritedClockJump)
    }

    pub(crate) fn scope(self) -> Scope {
        match self {
            Self::SecondEnd
            | Self::SingleCopy
            | Self::EarlyEnd
            | Self::Silent
            | Self::Returned
            | Self::Disputed
            | Self::Split
            | Self::Displaced
            | Self::Stall
            | Self::EmitterGap
            | Self::SplitEmitter
            | Self::FrequentLosses
            | Self::ClockBehind
            | Self::InheritedLoss => Scope::Returning,
            Self::SecondEndBeforeRound | Self::CutOff | Self::BrokenLink | Self::Omitted => Scope::Connected,
            Self::Fenced => Scope::All,
            Self::WithoutReplay | Self::InheritedUnkept => Scope::Unkept,
            Self::ClockJump | Self::InheritedClockJump => Scope::RecentJoins,
            Self::Alone | Self::LinkGap | Self::Undeliverable | Self::UnknownIssuer => Scope::Direct,
        }
    }

    /// The kind and the sentence for the log and the cluster report.
    #[rustfmt::skip]
    pub(crate) fn describe(self) -> (&'static str, &'static str) {
        match self {
            Self::SecondEnd | Self::SecondEndBeforeRound => ("second_end", "a server has ended after another one, and the two may have held both copies of earlier messages"),
            Self::SingleCopy => ("single_copy", "a server has ended while it held the only copy of some messages"),
            Self::EarlyEnd => ("early_end", "a server has ended before it said whether it has a replay log"),
            Self::Silent => ("silent", "a server has not responded within the resume window, and may still accept messages"),
            Self::CutOff => ("cut_off", "several servers are silent at once, so the reporting one may be cut off"),
            Self::BrokenLink => ("broken_link", "the link to a running server was broken for longer than the resume window"),
            Self::Omitted => ("omitted", "clients have got verdicts or positions without the messages of a running server"),
            Self::Returned => ("returned", "a server is running although it counted as crashed or lost"),
            Self::Disputed => ("disputed", "the first of these servers has given up on the second, which is running"),
            Self::Fenced => ("fenced", "a server was cut off from the other failure domains"),
            Self::Split => ("split", "two servers were both active before they knew of each other"),
            Self::Alone => ("alone", "a new server has emitted to some rooms before it had found the cluster"),
            Self::Displaced => ("displaced", "a process kept running after a newer one had taken its server id"),
            Self::Stall => ("stall", "a server was stalled for longer than the resume window"),
            Self::EmitterGap => ("emitter_gap", "messages of an emitter were lost"),
            Self::SplitEmitter => ("split_emitter", "a server has accepted an emitter's messages while it was apart from the cluster"),
            Self::FrequentLosses => ("frequent_losses", "a server has lost messages twice within a second, and a client may have left before it was told"),
            Self::ClockBehind => ("clock_behind", "a new server was active while its clock was behind the cluster's"),
            Self::ClockJump => ("clock_jump", "the clock of another server has jumped relative to that of the reporting one"),
            Self::WithoutReplay => ("without_replay", "a server may have emitted while its replay was off"),
            Self::InheritedLoss => ("inherited", "another server reports that messages may be lost"),
            Self::InheritedUnkept => ("inherited", "another server reports that messages may have been emitted without replay"),
            Self::InheritedClockJump => ("inherited", "another server reports that a clock has jumped"),
            Self::LinkGap => ("link_gap", "messages from another server or an emitter were lost on their way"),
            Self::Undeliverable => ("undeliverable", "a server has dropped messages that its clients could not read, or that its application did not take in time"),
            Self::UnknownIssuer => ("unknown_issuer", "a client comes from a server that this cluster does not know, as after a restart of all servers"),
        }
    }
}
