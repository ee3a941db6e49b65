//! Fisher's exact test. Unlike the G-test, it does not overstate what three or four answers show.

use kctl_protocol::statistics::Share;
use statrs::function::factorial::ln_binomial;

/// The sum of the tail ends at a term that adds less than this part of it.
const PRECISION: f64 = 1e-4;

/// The chance that `sample` gets at least as many hits as it has, if the hits of both samples fall
/// on their answers at random. It is 1 unless `sample` has the higher share.
pub(super) fn find_chance(sample: Share, base: Share) -> f64 {
    if base.total == 0 || sample.ratio() <= base.ratio() {
        return 1.0;
    }
    let ln_ways = ln_binomial(sample.total, sample.hits) + ln_binomial(base.total, base.hits);
    let mut term =
        (ln_ways - ln_binomial(sample.total + base.total, sample.hits + base.hits)).exp();
    let mut chance = term;

    // Each further term moves one more hit from `base` to `sample`.
    let misses = sample.total - sample.hits;
    let base_misses = base.total - base.hits;
    for moved in 0..misses.min(base.hits) {
        term *= (misses - moved) as f64 / (sample.hits + moved + 1) as f64;
        term *= (base.hits - moved) as f64 / (base_misses + moved + 1) as f64;
        chance += term;
        if term <= chance * PRECISION {
            break;
        }
    }
    chance
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chances_equal_those_of_counting_all_ways() {
        for (sample, base, expected) in [
            (Share::new(4, 4), Share::new(0, 4), 1.0 / 70.0),
            (Share::new(3, 4), Share::new(1, 4), 17.0 / 70.0),
            (Share::new(1, 1), Share::new(0, 999), 0.001),
            (Share::new(1, 4), Share::new(3, 4), 1.0),
        ] {
            let chance = find_chance(sample, base);
            assert!(
                (chance / expected - 1.0).abs() < 0.01,
                "{sample:?}: {chance}"
            );
        }
    }
}
