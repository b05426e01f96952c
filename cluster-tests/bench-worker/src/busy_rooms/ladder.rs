//! The search for the highest rate that passes, on a ladder of rates that all systems share.

use crate::Outcome;

/// Neighbouring rates differ by 19 %.
const RUNGS_PER_DOUBLING: u32 = 4;
/// In messages per second. The ladder includes 100, 200, 400 and so on.
const LOWEST_RATE: f64 = 6.25;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Rung(u32);

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Length {
    Probe,
    Full,
}

impl Rung {
    pub(super) fn near(rate: f64) -> Self {
        Self(((rate / LOWEST_RATE).log2() * f64::from(RUNGS_PER_DOUBLING)).round() as u32)
    }

    pub(super) fn rate(self) -> f64 {
        (LOWEST_RATE * (f64::from(self.0) / f64::from(RUNGS_PER_DOUBLING)).exp2()).round()
    }

    fn above(self) -> Self {
        Self(self.0 + 1)
    }
}

/// The highest rung above `from` whose probe passes, or else `from`. `attempt` runs a step, and returns its report if it has passed.
fn estimate<T>(from: Rung, attempt: &mut impl FnMut(Rung, Length) -> Outcome<Option<T>>) -> Outcome<Rung> {
    let mut best = from;
    let mut stride = RUNGS_PER_DOUBLING;
    while stride > 0 {
        let rung = Rung(best.0 + stride);
        let has_passed = attempt(rung, Length::Probe)?.is_some();
        if has_passed {
            best = rung;
        }
        // The rate doubles until the first failure, and a bisection follows.
        if !has_passed || stride < RUNGS_PER_DOUBLING {
            stride /= 2;
        }
    }
    Ok(best)
}

/// Finds a rung that passes a full step while the next one fails it, if there is one. Neither the guess nor a probe decides the result.
/// A step that fails ends early, so it is faster to guess too high than too low.
pub(super) fn highest<T>(
    guess: Rung,
    attempt: &mut impl FnMut(Rung, Length) -> Outcome<Option<T>>,
) -> Outcome<Option<(Rung, T)>> {
    let mut rung = guess;
    let mut best = None;
    while let Some(report) = attempt(rung, Length::Full)? {
        let is_guess_far_off = best.replace((rung, report)).is_some();
        rung = if is_guess_far_off { estimate(rung.above(), attempt)? } else { rung.above() };
    }
    let lowest_untried = best.as_ref().map_or(0, |(passed, _)| passed.above().0);
    for lower in (lowest_untried..rung.0).rev().map(Rung) {
        if let Some(report) = attempt(lower, Length::Full)? {
            return Ok(Some((lower, report)));
        }
    }
    Ok(best)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_result_depends_on_neither_the_guess_nor_the_probes() {
        for guess in 0..40 {
            for probe_limit in [0, 18, 20, 25] {
                let mut attempt = |rung: Rung, length| {
                    Ok((rung.0 <= if length == Length::Full { 20 } else { probe_limit }).then_some(length))
                };
                assert_eq!(estimate(Rung(0), &mut attempt).unwrap(), Rung(probe_limit));
                assert_eq!(highest(Rung(guess), &mut attempt).unwrap(), Some((Rung(20), Length::Full)));
            }
        }
        assert!(highest(Rung(3), &mut |_, _| Ok(None::<()>)).unwrap().is_none());
    }

    #[test]
    fn a_rate_names_its_rung() {
        assert!((0..80).map(Rung).all(|rung| Rung::near(rung.rate()) == rung));
    }
}
