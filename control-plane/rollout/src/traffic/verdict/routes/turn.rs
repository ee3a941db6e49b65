//! Finds a lasting *turn* for the worse in the answers that all nodes gave on one route.
//!
//! The turn is the moment that best splits the answers into usual and harmed ones. It need not be
//! that of a change. The test is repeated for minutes on many routes, so it is stricter than a watch.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use kctl_shared::evidence::format_latency;
use kctl_shared::routes::{RouteCounts, Span, TIME_BOUNDS_MS};
use kctl_shared::statistics::{Share, Significance};
use kctl_shared::time::Timestamp;

use super::symptom::Symptom;
use super::{DRASTIC, fisher};
use crate::traffic::verdict::finding::Harm;

const MIN_PAST_ANSWERS: u64 = 3;
const MIN_HARMED_ANSWERS: u64 = 5;
/// A shorter burst is no problem.
const MIN_DURATION_MS: u64 = 10_000;
/// A route's past is filled up with this many answers like those of the other routes.
const BORROWED_ANSWERS: u64 = 40;
/// The clients and times of other routes say little about this one, so they lend at most this share.
const MAX_BORROWED_SHARE: f64 = 0.1;
/// Harm is over without a sign of it for a minute, and for this many of the route's usual pauses.
const SILENT_PAUSES: u64 = 6;
const MIN_SILENCE_MS: u64 = 60_000;
/// The odds from which answers count as usual again, or as the first harmed ones.
const CLEAR_ODDS: f64 = 50.0;
/// Successes or denials are gone if at most this part is left.
const REMNANT: f64 = 0.25;
/// A release may be the fix for a route that denied this share.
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
    pub figures: String,
}

/// Finds at most one turn for each kind of harm. `spans` may overlap, and `usual` has the answers of
/// other routes.
pub fn find_turns(spans: &[Span], usual: RouteCounts, now: Timestamp) -> Vec<Turn> {
    let starts: BTreeSet<_> = spans.iter().map(|span| span.first).collect();
    let splits: Vec<_> = starts.into_iter().map(|at| Split::new(spans, at)).collect();
    let kinds: [fn(&Split) -> Option<Symptom>; 4] = [
        |_| Some(Symptom::ServerErrors),
        |_| Some(Symptom::Rejections),
        |_| Some(Symptom::Admissions),
        |split| Symptom::find_slowness(split.before, split.since),
    ];
    let turns = kinds.into_iter().filter_map(|find_symptom| {
        let clearest = splits
            .iter()
            .filter_map(|split| Rise::new(split, find_symptom(split)?))
            .max_by(|a, b| a.clarity.total_cmp(&b.clarity))?;
        if !clearest.is_significant(usual) || clearest.has_ended(&splits) {
            return None;
        }
        clearest.judge(spans, &splits, now)
    });
    turns.collect()
}

/// The answers before a moment, and from then on.
#[derive(Default)]
struct Split {
    at: Timestamp,
    before: RouteCounts,
    since: RouteCounts,
}

impl Split {
    fn new(spans: &[Span], at: Timestamp) -> Self {
        let mut split = Self {
            at,
            ..Self::default()
        };
        for span in spans {
            if span.last < at {
                split.before += span.counts;
            } else if span.first >= at {
                split.since += span.counts;
            } else {
                let part = at.since(span.first) as f64 / span.last.since(span.first) as f64;
                split.before += span.counts.scale(part);
                split.since += span.counts.scale(1.0 - part);
            }
        }
        split
    }
}

/// The share of a symptom is higher after a split.
struct Rise<'a> {
    split: &'a Split,
    symptom: Symptom,
    before: Share,
    since: Share,
    /// The G statistic.
    clarity: f64,
}

impl<'a> Rise<'a> {
    fn new(split: &'a Split, symptom: Symptom) -> Option<Self> {
        let before = measure(symptom, split.before);
        let since = measure(symptom, split.since);
        let has_risen = before.total >= MIN_PAST_ANSWERS && since.ratio() > before.ratio();
        has_risen.then(|| Self {
            split,
            symptom,
            before,
            since,
            clarity: since.g_statistic(before),
        })
    }

    fn is_significant(&self, usual: RouteCounts) -> bool {
        let others = measure(self.symptom, usual);
        let usual_share = others.hits as f64 / others.total.max(BORROWED_ANSWERS) as f64;
        let lent_share = match self.symptom {
            Symptom::ServerErrors => usual_share,
            // That other routes admit clients does not make this one do so.
            Symptom::Admissions => 0.0,
            _ => usual_share.min(MAX_BORROWED_SHARE),
        };
        let borrowed_hits = lent_share.max(self.before.ratio()) * BORROWED_ANSWERS as f64;
        let base = Share::new(
            self.before.hits + borrowed_hits.round() as u64,
            self.before.total + BORROWED_ANSWERS,
        );
        // Each answer is another try for chance. With the square, all tries add up to little.
        let max_chance = (0.01 / (self.before.total as f64).powi(2)).clamp(1e-9, 1e-4);
        self.since.hits >= MIN_HARMED_ANSWERS && fisher::find_chance(self.since, base) <= max_chance
    }

    /// Whether the newest answers are like the usual ones. After a total failure, one is enough.
    fn has_ended(&self, splits: &[Split]) -> bool {
        let usual = self.before.ratio().clamp(0.001, 0.99);
        splits
            .iter()
            .filter(|later| later.at > self.split.at)
            .any(|later| {
                let newest = measure(self.symptom, later.since);
                let earlier = subtract(self.since, newest);
                let harmed = earlier.ratio().clamp(usual, 0.99);
                let ln_odds = newest.hits as f64 * (usual / harmed).ln()
                    + invert(newest).hits as f64 * ((1.0 - usual) / (1.0 - harmed)).ln();
                // A harm that has only become milder goes on.
                let is_usual = !newest.exceeds(self.before, DRASTIC / 2.0, Significance::Weak);
                is_usual && 2 * earlier.hits >= MIN_HARMED_ANSWERS && ln_odds >= CLEAR_ODDS.ln()
            })
    }

    fn judge(&self, spans: &[Span], splits: &[Split], now: Timestamp) -> Option<Turn> {
        let Split { at, before, since } = *self.split;
        let harmed = spans
            .iter()
            .filter(|span| measure(self.symptom, span.counts).hits > 0);
        let latest_at = harmed.map(|span| span.last).max()?;
        let duration_ms = latest_at.since(at);
        let pause_ms = duration_ms / (self.since.total - 1);
        let is_silent = now.since(latest_at) > MIN_SILENCE_MS.max(SILENT_PAUSES * pause_ms);
        if duration_ms < MIN_DURATION_MS || is_silent {
            return None;
        }

        // What the past promises for the time since, as a multiple of its own answers.
        let scale = (duration_ms + pause_ms) as f64 / at.since(splits.first()?.at).max(1) as f64;
        let is_drastic = self.since.rise_over(self.before) >= DRASTIC;
        let harm = match self.symptom {
            Symptom::ServerErrors if is_drastic => Harm::ServerErrors,
            Symptom::Rejections if is_drastic && are_successes_lost(before, since, scale) => {
                Harm::Rejections
            }
            Symptom::Admissions
                if self.were_denials_steady(splits) && are_denied_served(before, since, scale) =>
            {
                Harm::Admissions
            }
            // An upstream that is down often fails by a timeout.
            Symptom::Slow { .. }
                if is_drastic && 2 * u64::from(since.upstream_errors) < self.since.hits =>
            {
                Harm::Slowness
            }
            _ => return None,
        };

        // Where the symptom is common, its first answers may be chance and precede the cause.
        let doubtful_answers = CLEAR_ODDS.ln() / (self.since.ratio() / self.before.ratio()).ln();
        let doubt_ms = ((doubtful_answers * pause_ms as f64) as u64).min(duration_ms);
        let earlier = spans.iter().filter(|span| span.first < at);
        let last_usual_at = earlier.map(|span| span.last.min(at)).max()?;
        Some(Turn {
            harm,
            began: last_usual_at..=at.plus_ms(doubt_ms),
            latest_at,
            opens_closed_route: harm == Harm::Admissions
                && invert(self.before).ratio() >= DENIES_EVERYBODY,
            figures: self.describe(),
        })
    }

    /// The end of a lock-out or of a wave of bots opens nothing.
    fn were_denials_steady(&self, splits: &[Split]) -> bool {
        let denials = invert(self.before);
        let had_risen = splits
            .iter()
            .filter(|earlier| earlier.at < self.split.at)
            .any(|earlier| {
                let oldest = invert(measure(self.symptom, earlier.before));
                oldest.total > 0
                    && subtract(denials, oldest).exceeds(oldest, DRASTIC, Significance::Strong)
            });
        !had_risen
    }

    fn describe(&self) -> String {
        let kind = match self.symptom {
            Symptom::ServerErrors => "5xx".to_owned(),
            Symptom::Rejections => "4xx".to_owned(),
            Symptom::Admissions => "not denied".to_owned(),
            Symptom::Slow { bound, .. } => format!(
                "slower than {}",
                format_latency(TIME_BOUNDS_MS[bound].into())
            ),
        };
        let Self { since, before, .. } = self;
        format!(
            "{} of the last {} answers were {kind}, {} of {} before",
            since.hits, since.total, before.hits, before.total
        )
    }
}

/// Whether 4xx have replaced successes. Those of a bot come on top of them.
fn are_successes_lost(before: RouteCounts, since: RouteCounts, scale: f64) -> bool {
    let expected = f64::from(before.successes) * scale;
    let lost = expected - f64::from(since.successes) - f64::from(since.server_errors);
    let usual = f64::from(before.client_errors) * scale;
    let added = f64::from(since.client_errors) - usual;
    // If a good client leaves, the share of the wrong keys rises, but not their number.
    let are_rejections_new = added >= REMNANT * f64::from(since.client_errors);
    let explains_loss = since.successes == 0 || 2.0 * added >= lost;
    if !are_rejections_new || !explains_loss || added < 3.0 * find_deviation(usual, scale) {
        return false;
    }
    let has_same_clients = 2.0 * lost >= added;
    let deviations = lost / find_deviation(expected, scale);
    if lost >= (1.0 - REMNANT) * expected {
        // Clients that retry look like a bot, so then the loss has to be beyond chance.
        (has_same_clients && since.successes == 0) || deviations >= 3.0
    } else {
        has_same_clients && deviations >= 4.0
    }
}

/// Whether successes have replaced denials. If a denied client just leaves, they do not rise.
fn are_denied_served(before: RouteCounts, since: RouteCounts, scale: f64) -> bool {
    let denials = f64::from(before.denials) * scale;
    let expected = f64::from(before.successes) * scale;
    let gained = f64::from(since.successes) - expected;
    f64::from(since.denials) <= REMNANT * denials
        && (denials / 2.0..=denials * 2.0).contains(&gained)
        && gained >= 3.5 * find_deviation(expected, scale)
}

/// The standard deviation of a count around what a past, itself subject to chance, promises.
fn find_deviation(expected: f64, scale: f64) -> f64 {
    (expected * (1.0 + scale)).sqrt().max(1.0)
}

/// Long after a change, the errors of upstreams are not held against it.
fn measure(symptom: Symptom, counts: RouteCounts) -> Share {
    match symptom {
        Symptom::ServerErrors => Share::new(counts.own_errors().into(), counts.answers()),
        _ => symptom.share_in(counts),
    }
}

fn subtract(whole: Share, part: Share) -> Share {
    let total = whole.total.saturating_sub(part.total);
    Share::new(whole.hits.saturating_sub(part.hits).min(total), total)
}

fn invert(share: Share) -> Share {
    Share::new(share.total.saturating_sub(share.hits), share.total)
}
