//! The kinds of answers whose share must not rise drastically on a route.
//!
//! Times come as a histogram: `slower[n]` counts the answers that took at least
//! `TIME_BOUNDS_MS[n]`, of the `timed` answers whose time is known. The bounds double: 50 ms,
//! 100 ms, 200 ms and so on.

use kctl_protocol::evidence::format_latency;
use kctl_protocol::routes::{RouteCounts, TIME_BOUNDS_MS};
use kctl_protocol::statistics::Share;

use crate::traffic::verdict::finding::Harm;
use crate::traffic::verdict::shares::describe_rise;
use crate::traffic::verdict::time::find_slow_limit_ms;

/// Whether these answers have no success, and mostly no 429: a tight rate limit also denies every
/// request for a while. A request that has reached a failing upstream was not denied.
pub(super) fn is_lockout(counts: RouteCounts) -> bool {
    counts.successes + counts.upstream_errors == 0 && counts.throttled <= counts.client_errors / 2
}

/// A route's usual time ignores the slowest tenth of its answers.
const OUTLIER_ONE_IN: u32 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Symptom {
    /// 5xx.
    ServerErrors,
    /// 4xx.
    Rejections,
    /// The log does not say where they lead, so each may be a denial that sends to a login.
    Redirects,
    /// Any answer but 401 or 403. A rise means that a route admits requests that it used to deny.
    Admissions,
    Slow {
        /// The index in [`TIME_BOUNDS_MS`] from which an answer counts as slow.
        bound: usize,
        /// The mean time from which the route counts as slow.
        limit_ms: u64,
    },
}

impl Symptom {
    /// Defines what is slow on a route with this `past`. Returns `None` if the answers `since` the
    /// change are not slow on average, or if the histogram cannot show it.
    pub fn find_slowness(past: RouteCounts, since: RouteCounts) -> Option<Self> {
        let usual_ms = find_usual_time_ms(past)?;
        let limit_ms = find_slow_limit_ms(usual_ms as f64) as u64;
        let new_mean_ms = since.mean_time_ms().filter(|ms| *ms >= limit_ms)?;
        let bound = choose_slow_bound(limit_ms, new_mean_ms)?;
        Some(Self::Slow { bound, limit_ms })
    }

    pub fn share_in(self, counts: RouteCounts) -> Share {
        let answers = counts.answers();
        match self {
            Self::ServerErrors => Share::new(counts.server_errors.into(), answers),
            Self::Rejections => Share::new(counts.client_errors.into(), answers),
            Self::Redirects => Share::new(counts.redirects.into(), answers),
            Self::Admissions => Share::new(answers.saturating_sub(counts.denials.into()), answers),
            Self::Slow { bound, .. } => {
                Share::new(counts.slower[bound].into(), counts.timed.into())
            }
        }
    }

    /// For [`Self::Redirects`], counts them as 4xx and not as successes.
    pub fn recount(self, mut counts: RouteCounts) -> RouteCounts {
        if self == Self::Redirects {
            counts.successes = counts.successes.saturating_sub(counts.redirects);
            counts.client_errors = counts.client_errors.saturating_add(counts.redirects);
        }
        counts
    }

    /// Names the harm, given the answers since the change.
    pub fn harm_in(self, since: RouteCounts) -> Harm {
        let is_mostly_upstream = since.upstream_errors >= since.server_errors.div_ceil(2);
        match self {
            Self::ServerErrors if is_mostly_upstream => Harm::UpstreamErrors,
            Self::ServerErrors => Harm::ServerErrors,
            Self::Rejections | Self::Redirects => Harm::Rejections,
            Self::Admissions => Harm::Admissions,
            Self::Slow { .. } => Harm::Slowness,
        }
    }

    /// Words the answers since the change, those before it, and those on other nodes.
    pub fn describe(self, since: RouteCounts, before: RouteCounts, peers: RouteCounts) -> String {
        let symptom = self.raise_time_bound(since);
        describe_rise(
            &symptom.name_quoted_answers(),
            symptom.quoted_share(since),
            symptom.quoted_share(before),
            symptom.quoted_share(peers),
        )
    }

    /// Names the answers that [`Self::quoted_share`] counts.
    pub fn name_quoted_answers(self) -> String {
        match self {
            Self::ServerErrors => "5xx".to_owned(),
            Self::Rejections => "4xx".to_owned(),
            Self::Redirects => "redirects".to_owned(),
            Self::Admissions => "401 or 403".to_owned(),
            Self::Slow { bound, .. } => format!(
                "slower than {}",
                format_latency(TIME_BOUNDS_MS[bound].into())
            ),
        }
    }

    /// For slowness, takes the highest bound that all slow answers in `counts` reach. The message
    /// then says "slower than 800 ms" rather than "slower than 200 ms".
    fn raise_time_bound(self, counts: RouteCounts) -> Self {
        let Self::Slow { bound, limit_ms } = self else {
            return self;
        };
        let slow_answers = counts.slower[bound];
        let highest = counts
            .slower
            .iter()
            .rposition(|count| *count == slow_answers);
        Self::Slow {
            bound: highest.unwrap_or(bound),
            limit_ms,
        }
    }

    /// For admissions, people read the opposite share: that of the denials.
    fn quoted_share(self, counts: RouteCounts) -> Share {
        let share = self.share_in(counts);
        match self {
            Self::Admissions => share.invert(),
            _ => share,
        }
    }
}

/// Rounds `limit_ms` to a bound of the histogram, and returns its index. A limit of 300 ms usually
/// becomes 400 ms. If the new mean is only 350 ms, that would miss the rise, so it becomes 200 ms.
fn choose_slow_bound(limit_ms: u64, new_mean_ms: u64) -> Option<usize> {
    let limit_rounded_up = TIME_BOUNDS_MS.partition_point(|ms| u64::from(*ms) < limit_ms);
    let mean_rounded_down = TIME_BOUNDS_MS
        .iter()
        .rposition(|ms| u64::from(*ms) <= new_mean_ms)?;
    Some(limit_rounded_up.min(mean_rounded_down))
}

/// The mean time of the answers, but at most the bound below which nine in ten stay. A few long
/// polls must not make every time look usual.
fn find_usual_time_ms(past: RouteCounts) -> Option<u64> {
    let mean_ms = past.mean_time_ms()?;
    let max_outliers = past.timed / OUTLIER_ONE_IN;
    match past.slower.iter().position(|count| *count <= max_outliers) {
        Some(bound) => Some(mean_ms.min(TIME_BOUNDS_MS[bound].into())),
        None => Some(mean_ms),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_threefold_time_is_slow_wherever_the_bounds_lie() {
        for usual_ms in 20..6_000 {
            let [before, twofold, threefold] =
                [1, 2, 3].map(|factor| RouteCounts::of(10, 200, Some(factor * usual_ms)));
            assert_eq!(Symptom::find_slowness(before, twofold), None);

            let slow = Symptom::find_slowness(before, threefold).unwrap();
            assert_eq!(slow.share_in(before).hits, 0, "{usual_ms} ms");
            assert_eq!(slow.share_in(threefold).hits, 10, "{usual_ms} ms");
        }
    }
}
