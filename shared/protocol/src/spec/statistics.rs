//! Tests whether one share of answers is higher than another by more than chance.
//!
//! This is the G-test, a likelihood-ratio test that also holds for a handful of requests. Suppose
//! that both samples have the same true share. Its best estimate is their pooled share, which says
//! how many hits and misses to expect in each sample. Over these four counts,
//!
//! ```text
//! G = 2 · Σ observed · ln(observed / expected)
//! ```
//!
//! G is 0 for equal shares, and grows with their difference and with the size of the samples. By
//! chance alone it follows about a χ² distribution with one degree of freedom, which gives the odds
//! of each [`Significance`]. For example, against a baseline of 0 in 100:
//!
//! | Sample    | G    | Significance |
//! |-----------|------|--------------|
//! | 3 in 100  | 4.2  | `Weak`       |
//! | 8 in 100  | 11.4 | `Strong`     |
//! | 16 in 100 | 23.6 | `Conclusive` |

/// Real traffic drifts, and shares near one half drift most. So the margin over a share `p` grows
/// by `p · (1 − p)` divided by this: by nothing at 0 %, and by about 6 percentage points at 50 %.
const DRIFT_DIVISOR: f64 = 4.0;

/// How unlikely it must be that a difference is chance. A node is judged many times in one rollout,
/// so failing it takes a far stricter level than a single test would.
#[derive(Clone, Copy, Debug)]
pub enum Significance {
    /// Asks for no evidence.
    Waived,
    /// Chance reaches it about once in 40 tests.
    Weak,
    /// About once in 2,000 tests.
    Strong,
    /// About once in a million tests.
    Conclusive,
}

impl Significance {
    pub fn min_g_statistic(self) -> f64 {
        match self {
            Self::Waived => 0.0,
            Self::Weak => 4.0,
            Self::Strong => 11.0,
            Self::Conclusive => 22.0,
        }
    }
}

/// A sample in which `hits` of `total` answers were of some kind.
#[derive(Clone, Copy, Debug, Default)]
pub struct Share {
    pub hits: u64,
    pub total: u64,
}

impl Share {
    /// Limits `hits` to `total`, because both may come from an agent's report.
    pub fn new(hits: u64, total: u64) -> Self {
        Self {
            hits: hits.min(total),
            total,
        }
    }

    /// The share of the other answers.
    #[must_use]
    pub fn invert(self) -> Self {
        Self::new(self.total.saturating_sub(self.hits), self.total)
    }

    /// This sample without a `part` of it.
    #[must_use]
    pub fn subtract(self, part: Self) -> Self {
        Self::new(
            self.hits.saturating_sub(part.hits),
            self.total.saturating_sub(part.total),
        )
    }

    /// From 0 to 1; 0 for an empty sample.
    pub fn ratio(self) -> f64 {
        self.hits as f64 / self.total.max(1) as f64
    }

    /// The difference of the two ratios; negative if this one is lower.
    pub fn rise_over(self, base: Self) -> f64 {
        self.ratio() - base.ratio()
    }

    /// Whether this share is higher than `base` both by `margin` and significantly. The margin
    /// matters under heavy traffic, where even a harmless drift is significant.
    pub fn exceeds(self, base: Self, margin: f64, significance: Significance) -> bool {
        let drift = base.ratio() * (1.0 - base.ratio()) / DRIFT_DIVISOR;
        self.rise_over(base) > margin + drift && self.is_significantly_above(base, significance)
    }

    pub fn is_significantly_above(self, base: Self, significance: Significance) -> bool {
        self.g_statistic(base) >= significance.min_g_statistic()
    }

    /// The test is one-sided: G is 0 unless this share is the higher one.
    pub fn g_statistic(self, base: Self) -> f64 {
        if self.ratio() <= base.ratio() || base.total == 0 {
            return 0.0;
        }
        let pooled = Self {
            hits: self.hits + base.hits,
            total: self.total + base.total,
        };
        2.0 * (self.log_likelihood_ratio(pooled) + base.log_likelihood_ratio(pooled))
    }

    /// This sample's two terms of the sum: one for its hits and one for its misses.
    fn log_likelihood_ratio(self, pooled: Self) -> f64 {
        let expected_hits = pooled.ratio() * self.total as f64;
        let expected_misses = (1.0 - pooled.ratio()) * self.total as f64;
        g_term(self.hits, expected_hits) + g_term(self.total - self.hits, expected_misses)
    }
}

fn g_term(observed: u64, expected: f64) -> f64 {
    // The limit of x · ln(x) at 0 is 0, but floats would give NaN.
    if observed == 0 {
        return 0.0;
    }
    observed as f64 * (observed as f64 / expected).ln()
}
