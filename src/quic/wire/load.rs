//! The load report that a server of a rebalancing pool appends to its heartbeats.

/// A server's pool, and its share of the pool's clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LoadReport {
    /// The hash of the pool's name.
    pub(crate) pool: u64,
    /// The Engine.IO sessions that the server owns.
    pub(crate) sessions: u32,
    pub(crate) condition: Condition,
}

/// Whether clients may move to a server. The numbers are on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Condition {
    Ready = 0,
    /// Unknown numbers of later versions are read as this variant.
    NotReady = 1,
    Leaving = 2,
    /// A client that reconnects now could get an incomplete replay.
    IncompleteReplay = 3,
}

impl LoadReport {
    pub(crate) fn encode(self, out: &mut impl Extend<u8>) {
        out.extend(self.pool.to_le_bytes());
        out.extend(self.sessions.to_le_bytes());
        out.extend([self.condition as u8]);
    }

    /// `None` if the bytes are too few. Later versions may append further ones.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (pool, rest) = bytes.split_first_chunk()?;
        let (sessions, rest) = rest.split_first_chunk()?;
        let condition = match rest.first()? {
            0 => Condition::Ready,
            2 => Condition::Leaving,
            3 => Condition::IncompleteReplay,
            _ => Condition::NotReady,
        };
        Some(Self { pool: u64::from_le_bytes(*pool), sessions: u32::from_le_bytes(*sessions), condition })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::wire::recorded::Recording;

    #[test]
    fn reports_match_the_recorded_bytes() {
        let mut recording = Recording::of("load");
        for condition in
            [Condition::Ready, Condition::NotReady, Condition::Leaving, Condition::IncompleteReplay]
        {
            let (report, mut bytes) = (LoadReport { pool: 0x0102, sessions: 70_000, condition }, Vec::new());
            report.encode(&mut bytes);
            assert_eq!(
                LoadReport::decode(&recording.check_bytes(&format!("{condition:?}"), bytes)),
                Some(report)
            );
        }
    }

    #[test]
    fn a_short_report_is_ignored_and_an_unknown_condition_is_not_ready() {
        assert_eq!(LoadReport::decode(&[9; 12]), None);
        assert_eq!(LoadReport::decode(&[9; 20]).unwrap().condition, Condition::NotReady);
    }
}
