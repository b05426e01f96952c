//! Reads how much CPU time the machine and this process have used.

use std::fs;

/// CPU times, summed over all processors, in an arbitrary common unit.
#[derive(Debug, Clone, Copy, Default)]
pub struct CpuTimes {
    /// Unused time that was available to this process.
    pub idle: u64,
    /// Total elapsed time.
    pub all: u64,
    /// Time used by this process.
    pub own: u64,
}

/// Only Linux reports the times.
pub(super) fn read() -> Option<CpuTimes> {
    parse(&fs::read_to_string("/proc/stat").ok()?, &fs::read_to_string("/proc/self/stat").ok()?)
}

/// See proc(5).
fn parse(machine: &str, process: &str) -> Option<CpuTimes> {
    let numbers = |words: &str, skipped| -> Vec<u64> {
        words.split_ascii_whitespace().skip(skipped).map_while(|word| word.parse().ok()).collect()
    };
    // user, nice, system, idle, iowait, irq, softirq, steal; guest time is included in the first two.
    let machine = numbers(machine.lines().next()?.strip_prefix("cpu ")?, 0);
    // The command name is in parentheses and may contain spaces.
    let process = numbers(process.rsplit_once(')')?.1, 11);
    Some(CpuTimes {
        // `nice` time counts as idle, because low-priority processes yield to this one.
        idle: machine.get(1)? + machine.get(3)? + machine.get(4)?,
        all: machine.iter().take(8).sum(),
        own: process.first()? + process.get(1)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_times_are_parsed_from_procfs() {
        let machine = "cpu  10 20 30 400 5 6 7 8 9 10\ncpu0 1 1 1 1 1 1 1 1 1 1\n";
        let process = "7 (a (b) c) S 1 2 3 4 5 6 7 8 9 10 250 50 0 0";
        let times = parse(machine, process).unwrap();
        assert_eq!((times.idle, times.all, times.own), (425, 486, 300));
        for machine in ["", "cpu", "cpu  1 2 3", "cpu  a b c d e f g h", "intr 1 2 3 4 5"] {
            assert!(parse(machine, process).is_none());
        }
        assert!(
            ["", "7 (a)", "7 (a) S 1 2 3 4 5 6 7 8 9 10 x 50"].iter().all(|s| parse(machine, s).is_none())
        );
    }
}
