//! Finds a lasting turn for the worse in the answers of all nodes on one route.
//!
//! The turn is the moment that best splits the answers into usual and harmed ones. It need not be
//! the moment of a change. The test is repeated for minutes on many routes, so it is stricter than
//! the check during a change.
//!
//! A [`Span`] counts one node's answers in an interval, and the start of each span is a candidate
//! for the turn. A [`Split`] sums the answers before and since one candidate. A [`Share`] has the
//! `hits`, the answers with the symptom in question, out of a `total`. For `Harm::Admissions`, a
//! hit is an answer that is not a denial (401 or 403), so the inverted share counts the denials.

mod rates;
mod split;

use std::ops::RangeInclusive;

use kctl_protocol::routes::{RouteCounts, Span};
use kctl_protocol::statistics::{Share, Significance};
use kctl_protocol::time::Timestamp;

use super::symptom::{Symptom, is_lockout};
use super::{DRASTIC, fisher};
use crate::traffic::verdict::finding::Harm;
use rates::Rates;
use split::Split;

const MIN_PAST_ANSWERS: u64 = 3;
const MIN_HARMED_ANSWERS: u64 = 5;
/// A shorter burst is no problem.
const MIN_DURATION_MS: u64 = 10_000;
/// A quiet route has too few past answers for a baseline. So the baseline gets this many further
/// answers, with the share of hits of the other routes.
const BORROWED_ANSWERS: u64 = 40;
/// Caps that share for 4xx and slow answers, in which other routes say little about this one.
const MAX_BORROWED_SHARE: f64 = 0.1;
/// Harm is over once no hit came for this many mean intervals between answers, and for at least
/// [`MIN_SILENCE_MS`].
const SILENT_INTERVALS: u64 = 6;
const MIN_SILENCE_MS: u64 = 60_000;
/// The likelihood ratio that is needed to conclude that the harm has begun, or has ended.
const CLEAR_ODDS: f64 = 50.0;
/// That ratio clamps shares to these limits. With 0 or 1, one answer could make it infinite.
const MIN_SHARE: f64 = 0.001;
const MAX_SHARE: f64 = 0.99;
/// The test is repeated as answers arrive, and each repetition may raise a false alarm. So with `n`
/// past answers, the p-value must be at most this divided by `n²`, to keep the total risk small.
const FALSE_ALARM_BUDGET: f64 = 0.01;
/// The required p-value stays between these bounds.
const STRICTEST_P_VALUE: f64 = 1e-9;
const LOOSEST_P_VALUE: f64 = 1e-4;
/// Most harms begin when the share of hits rises by [`DRASTIC`], and last while it is this far up.
const MILD_RISE: f64 = DRASTIC / 2.0;
/// Errors of upstreams count from this share. A wrong target fails every request.
const TOTAL_FAILURE: f64 = 0.9;
/// A route that denied this share of its requests counts as closed to everybody.
const DENIES_EVERYBODY: f64 = 0.95;

#[derive(Clone, Debug)]
pub struct Turn {
    pub harm: Harm,
    /// From the last usual answer to the time by which the harm had surely begun.
    pub began: RangeInclusive<Timestamp>,
    /// The last sign of the harm.
    pub latest_at: Timestamp,
    /// The route denied everybody before. The turn may then be a fix.
    pub opens_closed_route: bool,
    /// The counts before and since the turn, as a sentence for the user.
    pub figures: String,
}

/// A gap: a time whose answers are left out of the spans. Rates of requests skip it too.
#[derive(Clone, Copy, Debug)]
pub struct OmittedTime {
    pub end: Timestamp,
    pub length_ms: u64,
}

/// The time from `start` to `end` without the gaps; at least 1.
fn measure_covered_ms(start: Timestamp, end: Timestamp, gaps: &[OmittedTime]) -> u64 {
    let enclosed = gaps.iter().filter(|gap| start < gap.end && gap.end <= end);
    let omitted_ms: u64 = enclosed.map(|gap| gap.length_ms).sum();
    end.since(start).saturating_sub(omitted_ms).max(1)
}

/// Finds at most one turn for each kind of harm. `spans` may overlap.
pub fn find_turns(
    spans: &[Span],
    gaps: &[OmittedTime],
    other_routes: RouteCounts,
    now: Timestamp,
) -> Vec<Turn> {
    let splits = Split::list(spans);
    let turns = Harm::ALL.into_iter().filter_map(|harm| {
        let clearest = splits
            .iter()
            .flat_map(|split| Rise::list(split, harm))
            .max_by(|a, b| a.g_statistic.total_cmp(&b.g_statistic))?;
        if !clearest.is_significant(other_routes) || clearest.has_ended(&splits) {
            return None;
        }
        clearest.judge(spans, gaps, &splits, now)
    });
    turns.collect()
}

/// Counts the answers that show `harm`. Only `harm` tells Kong's own 5xx from an upstream's.
fn count_hits(harm: Harm, symptom: Symptom, counts: RouteCounts) -> Share {
    match harm {
        Harm::ServerErrors => Share::new(counts.own_errors().into(), counts.answers()),
        Harm::UpstreamErrors => Share::new(counts.upstream_errors.into(), counts.answers()),
        _ => symptom.share_in(counts),
    }
}

/// The share of hits is higher after a split.
struct Rise<'a> {
    split: &'a Split,
    harm: Harm,
    symptom: Symptom,
    before: Share,
    since: Share,
    /// The G statistic: the higher, the less likely the two shares differ by chance.
    g_statistic: f64,
}

impl<'a> Rise<'a> {
    fn list(split: &'a Split, harm: Harm) -> impl Iterator<Item = Self> {
        let symptoms = match harm {
            Harm::ServerErrors | Harm::UpstreamErrors => [Some(Symptom::ServerErrors), None],
            Harm::Rejections => [Some(Symptom::Rejections), Some(Symptom::Redirects)],
            Harm::Admissions => [Some(Symptom::Admissions), None],
            Harm::Slowness => [Symptom::find_slowness(split.before, split.since), None],
            Harm::Crashes | Harm::Throws | Harm::LockOut => [None, None],
        };
        let symptoms = symptoms.into_iter().flatten();
        symptoms.filter_map(move |symptom| Self::find(split, harm, symptom))
    }

    fn find(split: &'a Split, harm: Harm, symptom: Symptom) -> Option<Self> {
        let before = count_hits(harm, symptom, split.before);
        let since = count_hits(harm, symptom, split.since);
        let has_risen = before.total >= MIN_PAST_ANSWERS && since.ratio() > before.ratio();
        has_risen.then(|| Self {
            split,
            harm,
            symptom,
            before,
            since,
            g_statistic: since.g_statistic(before),
        })
    }

    fn measure(&self, counts: RouteCounts) -> Share {
        count_hits(self.harm, self.symptom, counts)
    }

    /// Whether the rise is beyond chance, by Fisher's test. The baseline is the route's past plus
    /// [`BORROWED_ANSWERS`] with the share of `other_routes`, or the route's own if that is higher.
    fn is_significant(&self, other_routes: RouteCounts) -> bool {
        let others = self.measure(other_routes);
        // If the other routes have fewer answers than are borrowed, the rest count as no hits.
        let others_share = others.hits as f64 / others.total.max(BORROWED_ANSWERS) as f64;
        let borrowed_share = match self.symptom {
            Symptom::ServerErrors => others_share,
            // That other routes admit clients does not make this one do so.
            Symptom::Admissions => 0.0,
            _ => others_share.min(MAX_BORROWED_SHARE),
        };
        let borrowed_hits = borrowed_share.max(self.before.ratio()) * BORROWED_ANSWERS as f64;
        let baseline = Share::new(
            self.before.hits + borrowed_hits.round() as u64,
            self.before.total + BORROWED_ANSWERS,
        );
        let max_p_value = (FALSE_ALARM_BUDGET / (self.before.total as f64).powi(2))
            .clamp(STRICTEST_P_VALUE, LOOSEST_P_VALUE);
        self.since.hits >= MIN_HARMED_ANSWERS
            && fisher::find_chance(self.since, baseline) <= max_p_value
    }

    /// Whether the answers since some later split are usual again. If the harm hit every answer,
    /// one good answer is enough.
    fn has_ended(&self, splits: &[Split]) -> bool {
        let usual_share = self.before.ratio().clamp(MIN_SHARE, MAX_SHARE);
        let mut later_splits = splits.iter().filter(|later| later.at > self.split.at);
        later_splits.any(|later| {
            // `later` divides the answers since the turn into `earlier` and `newest`.
            let newest = self.measure(later.since);
            let earlier = self.since.subtract(newest);
            let harmed_share = earlier.ratio().clamp(usual_share, MAX_SHARE);
            // How much likelier the newest answers are with the usual share than with the harm.
            let ln_odds = newest.hits as f64 * (usual_share / harmed_share).ln()
                + newest.invert().hits as f64 * ((1.0 - usual_share) / (1.0 - harmed_share)).ln();
            let is_usual = !newest.exceeds(self.before, MILD_RISE, Significance::Weak);
            // One or two stray hits, followed by usual answers, are not a harm that has ended.
            let had_begun = earlier.hits >= MIN_HARMED_ANSWERS.div_ceil(2);
            is_usual && had_begun && ln_odds >= CLEAR_ODDS.ln()
        })
    }

    /// Returns the turn if the rise has lasted, still goes on, and harms clients.
    fn judge(
        &self,
        spans: &[Span],
        gaps: &[OmittedTime],
        splits: &[Split],
        now: Timestamp,
    ) -> Option<Turn> {
        let Split { at, before, since } = *self.split;
        let spans_with_hits = spans
            .iter()
            .filter(|span| self.measure(span.counts).hits > 0);
        let latest_at = spans_with_hits.map(|span| span.last).max()?;
        let duration_ms = latest_at.since(at);
        let mean_interval_ms = duration_ms.checked_div(self.since.total.saturating_sub(1))?;
        let is_silent =
            now.since(latest_at) > MIN_SILENCE_MS.max(SILENT_INTERVALS * mean_interval_ms);
        if duration_ms < MIN_DURATION_MS || is_silent {
            return None;
        }

        let before_ms = measure_covered_ms(splits.first()?.at, at, gaps);
        // n answers span only n - 1 intervals, so add one.
        let since_ms = measure_covered_ms(at, latest_at, gaps) + mean_interval_ms;
        let since = self.symptom.recount(since);
        let rates = Rates {
            before: self.symptom.recount(before),
            since,
            time_ratio: since_ms as f64 / before_ms as f64,
        };
        if !self.is_harmful(&rates, splits) {
            return None;
        }

        // Where the symptom is common, its first hits may be chance and precede the cause. So date
        // the sure start later, by as many hits as it takes to multiply the odds to `CLEAR_ODDS`.
        let odds_per_hit = self.since.ratio() / self.before.ratio();
        let doubtful_answers = CLEAR_ODDS.ln() / odds_per_hit.ln();
        let doubt_ms = ((doubtful_answers * mean_interval_ms as f64) as u64).min(duration_ms);
        let earlier = spans.iter().filter(|span| span.first < at);
        let last_usual_at = earlier.map(|span| span.last.min(at)).max()?;
        // The first span may begin with the last usual answers.
        let later = spans.iter().filter(|span| span.first > at);
        let later = self.symptom.recount(later.map(|span| span.counts).sum());
        Some(Turn {
            harm: match self.harm {
                Harm::Rejections if is_lockout(later) => Harm::LockOut,
                harm => harm,
            },
            began: last_usual_at..=at.plus_ms(doubt_ms),
            latest_at,
            opens_closed_route: self.harm == Harm::Admissions
                && self.before.invert().ratio() >= DENIES_EVERYBODY,
            figures: self.describe(),
        })
    }

    /// Whether the rise is large enough, and has no harmless cause such as a new bot.
    fn is_harmful(&self, rates: &Rates, splits: &[Split]) -> bool {
        let is_drastic = self.since.rise_over(self.before) >= DRASTIC;
        match self.harm {
            Harm::UpstreamErrors => is_drastic && self.since.ratio() >= TOTAL_FAILURE,
            Harm::Rejections => is_drastic && rates.are_successes_lost(),
            Harm::Admissions => !self.had_denials_risen(splits) && rates.are_denied_served(),
            Harm::Slowness => {
                // An upstream that is down often times out. That is no slowness of Kong.
                let are_mostly_timeouts =
                    u64::from(rates.since.upstream_errors) >= self.since.hits.div_ceil(2);
                is_drastic && !are_mostly_timeouts
            }
            _ => is_drastic,
        }
    }

    /// Whether the 401s and 403s had themselves risen earlier, as in a lock-out or a wave of bots.
    /// Their end is then a recovery, and does not mean that the route was opened.
    fn had_denials_risen(&self, splits: &[Split]) -> bool {
        let denials = self.before.invert();
        let mut earlier_splits = splits.iter().filter(|earlier| earlier.at < self.split.at);
        earlier_splits.any(|earlier| {
            let oldest = self.measure(earlier.before).invert();
            oldest.total > 0
                && denials
                    .subtract(oldest)
                    .exceeds(oldest, DRASTIC, Significance::Strong)
        })
    }

    fn describe(&self) -> String {
        let kind = match self.harm {
            Harm::UpstreamErrors => "5xx of an upstream".to_owned(),
            Harm::Admissions => "not denied".to_owned(),
            _ => self.symptom.name_quoted_answers(),
        };
        let Self { since, before, .. } = self;
        format!(
            "{} of the last {} answers were {kind}, {} of {} before",
            since.hits, since.total, before.hits, before.total
        )
    }
}
