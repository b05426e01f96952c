//! Latency quantiles.

/// The given quantile of the sorted values; NaN if there are none.
pub(crate) fn quantile(sorted: &[f64], share: f64) -> f64 {
    let last = sorted.len().saturating_sub(1);
    sorted.get((last as f64 * share).round() as usize).copied().unwrap_or(f64::NAN)
}

/// Sorted latencies in microseconds, measured from the scheduled send time to avoid coordinated omission: when the sender stalls,
/// the delay of later messages counts. `arrived` is in nanoseconds since the first message was due.
pub(crate) fn from_due(arrived: &[u64], interval_ns: u64) -> Vec<f64> {
    let late = |(number, at): (usize, &u64)| at.saturating_sub(number as u64 * interval_ns) as f64 / 1e3;
    let mut took: Vec<f64> = arrived.iter().enumerate().map(late).collect();
    took.sort_by(f64::total_cmp);
    took
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_waits_behind_a_slow_one_is_late_too() {
        // One message is due per microsecond. The third stalls until the ninth is due, and delays those behind it.
        let arrived = [100, 1_100, 9_000, 9_000, 9_000, 9_000];
        assert_eq!(from_due(&arrived, 1_000), [0.1, 0.1, 4.0, 5.0, 6.0, 7.0]);
    }

    #[test]
    fn quantiles_are_values_that_were_measured() {
        let values: Vec<f64> = (0..=100).map(f64::from).collect();
        assert_eq!(
            [quantile(&values, 0.5), quantile(&values, 0.99), quantile(&values, 1.0)],
            [50.0, 99.0, 100.0]
        );
        assert!(quantile(&[], 0.5).is_nan());
    }
}
