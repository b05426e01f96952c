//! Reads how long the calling thread has run, and how long it has waited for a processor.

use std::fs;
use std::time::Duration;

/// The times of one thread since its start. For the rest, it had nothing to do.
#[derive(Debug, Clone, Copy, Default)]
pub struct CpuTimes {
    /// On a processor.
    pub running: Duration,
    /// With work to do, but without a processor.
    pub waiting: Duration,
}

/// Only Linux reports the times.
pub(super) fn read() -> Option<CpuTimes> {
    parse(&fs::read_to_string("/proc/thread-self/schedstat").ok()?)
}

/// See "Scheduler Statistics" in the documentation of Linux.
fn parse(schedstat: &str) -> Option<CpuTimes> {
    let mut times =
        schedstat.split_ascii_whitespace().map_while(|word| word.parse().ok().map(Duration::from_nanos));
    Some(CpuTimes { running: times.next()?, waiting: times.next()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_times_are_parsed_from_procfs() {
        let times = parse("3000000 5000000 12\n").unwrap();
        assert_eq!((times.running.as_millis(), times.waiting.as_millis()), (3, 5));
        assert!(["", "7", "7 x 1"].iter().all(|text| parse(text).is_none()));
    }
}
