//! The kinds of answers whose share must not rise drastically on a route.

use kctl_shared::evidence::format_latency;
use kctl_shared::routes::{RouteCounts, TIME_BOUNDS_MS};
use kctl_shared::statistics::Share;

use crate::rollout::traffic::verdict::finding::Harm;
use crate::rollout::traffic::verdict::shares::describe_rise;
use crate::rollout::traffic::verdict::time::find_slow_limit_ms;

/// The slowest answer in this many does not count for a route's usual time.
const OUTLIER_ONE_IN: u32 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Symptom {
    ServerErrors,
    Rejections,
    /// Any answer but 401 or 403.
    Admissions,
    /// Answers that took at least the one of [`TIME_BOUNDS_MS`] with this index.
    Slow {
        bound: usize,
        limit_ms: u64,
    },
}

impl Symptom {
    /// Defines what is slow on a route with this `past`. Returns `None` if the answers `since` the
    /// change are not slow on average, or if the histogram cannot show it.
    pub fn find_slowness(past: RouteCounts, since: RouteCounts) -> Option<Self> {
        let mean_ms = past.mean_time_ms()?;
        // A few long polls must not make every time look usual.
        let usual_bound = past
            .slower
            .iter()
            .position(|count| *count <= past.timed / OUTLIER_ONE_IN);
        let usual_ms =
            usual_bound.map_or(mean_ms, |bound| mean_ms.min(TIME_BOUNDS_MS[bound].into()));

        let limit_ms = find_slow_limit_ms(usual_ms as f64) as u64;
        let new_ms = since.mean_time_ms().filter(|ms| *ms >= limit_ms)?;

        // Prefer the first bound above the limit. But the new time may lie between the two.
        let above_limit = TIME_BOUNDS_MS.partition_point(|bound| u64::from(*bound) < limit_ms);
        let reached = TIME_BOUNDS_MS
            .iter()
            .rposition(|bound| u64::from(*bound) <= new_ms)?;
        let bound = above_limit.min(reached);
        Some(Self::Slow { bound, limit_ms })
    }

    pub fn share_in(self, counts: RouteCounts) -> Share {
        let answers = counts.answers();
        match self {
            Self::ServerErrors => Share::new(counts.server_errors.into(), answers),
            Self::Rejections => Share::new(counts.client_errors.into(), answers),
            Self::Admissions => Share::new(answers.saturating_sub(counts.denials.into()), answers),
            Self::Slow { bound, .. } => {
                Share::new(counts.slower[bound].into(), counts.timed.into())
            }
        }
    }

    /// Names the harm, given the answers since the change.
    pub fn harm_in(self, since: RouteCounts) -> Harm {
        match self {
            Self::ServerErrors if since.upstream_errors >= since.server_errors.div_ceil(2) => {
                Harm::UpstreamErrors
            }
            Self::ServerErrors => Harm::ServerErrors,
            Self::Rejections => Harm::Rejections,
            Self::Admissions => Harm::Admissions,
            Self::Slow { .. } => Harm::Slowness,
        }
    }

    /// Words the answers since the change, those before it, and those on other nodes.
    pub fn describe(self, samples: [RouteCounts; 3]) -> String {
        let mut shares = samples.map(|counts| self.share_in(counts));
        let kind = match self {
            Self::ServerErrors => "5xx".to_owned(),
            Self::Rejections => "4xx".to_owned(),
            Self::Admissions => {
                shares = shares.map(|share| Share::new(share.total - share.hits, share.total));
                "401 or 403".to_owned()
            }
            Self::Slow { bound, .. } => {
                // Quote the highest bound that the slow answers all reach.
                let slower = samples[0].slower;
                let highest = slower
                    .iter()
                    .rposition(|count| *count == slower[bound])
                    .unwrap_or(bound);
                shares = samples
                    .map(|counts| Share::new(counts.slower[highest].into(), counts.timed.into()));
                format!(
                    "slower than {}",
                    format_latency(TIME_BOUNDS_MS[highest].into())
                )
            }
        };
        let [since, before, peers] = shares;
        describe_rise(&kind, since, before, peers)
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
