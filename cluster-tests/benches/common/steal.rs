//! Steal time: CPU time that the hypervisor gives to other virtual machines. It distorts rates, and multiplies latencies.

/// A measurement is repeated if more than this share of the CPU time was stolen.
const TOLERATED: f64 = 0.03;
const ATTEMPTS: usize = 3;

/// Repeats a measurement until it is undisturbed, at most [`ATTEMPTS`] times. Returns the least disturbed result, and its share of steal time.
/// The choice does not depend on the results.
pub(super) fn least_disturbed<T, E>(measure: impl Fn() -> Result<T, E>) -> Result<(T, f64), E> {
    let mut best = with_steal(&measure)?;
    for _ in 1..ATTEMPTS {
        if best.1 <= TOLERATED {
            break;
        }
        eprintln!("{:.0} % steal time: repeating", best.1 * 100.0);
        let next = with_steal(&measure)?;
        if next.1 < best.1 {
            best = next;
        }
    }
    Ok(best)
}

/// A line about the steal time of the measurements in a table, if there was any.
pub(super) fn summary(shares: &[f64]) -> Option<String> {
    let disturbed = shares.iter().filter(|share| **share > TOLERATED).count();
    let mean = shares.iter().sum::<f64>() / shares.len() as f64;
    (mean > 0.0).then(|| {
        let (mean, tolerated, all) = (mean * 100.0, TOLERATED * 100.0, shares.len());
        format!("Steal time: {mean:.1} % on average, and above {tolerated:.0} % in {disturbed} of {all} measurements.")
    })
}

fn with_steal<T, E>(measure: impl Fn() -> Result<T, E>) -> Result<(T, f64), E> {
    let before = ticks();
    let result = measure()?;
    let share =
        before.zip(ticks()).map(|(before, after)| (after.0 - before.0) / (after.1 - before.1).max(1.0));
    Ok((result, share.unwrap_or(0.0)))
}

/// The stolen ticks and all ticks since boot. Only Linux has them.
fn ticks() -> Option<(f64, f64)> {
    let stat = std::fs::read_to_string("/proc/stat").ok()?;
    // The eighth field is the steal time. Later fields are part of earlier ones.
    let fields =
        stat.split_whitespace().skip(1).take(8).map(str::parse).collect::<Result<Vec<f64>, _>>().ok()?;
    Some((*fields.get(7)?, fields.iter().sum()))
}
