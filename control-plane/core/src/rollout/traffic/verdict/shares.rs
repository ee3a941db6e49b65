//! Compares shares of answers.
//!
//! Chance is excluded with a likelihood-ratio test, which also holds for a handful of requests. A node is judged many times in
//! one rollout, so the limits are far stricter than for a single test.

use kctl_shared::plural;
use kctl_shared::time::Timestamp;
use kctl_shared::timeline::{Counts, History, JUST_BEFORE_MS};

use super::{Certainty, Change, Finding, Harm, LEAST_BASELINE, past};

/// Limits of the test's statistic. Chance exceeds them about once in 40, once in 2,000, and once in a million tests.
const SUSPECT: f64 = 4.0;
const LIKELY: f64 = 11.0;
const CERTAIN: f64 = 22.0;
/// Fewer bad answers prove nothing, whatever their share.
const LEAST_BAD: u64 = 5;
/// A rise must show in the last so many milliseconds, and before them.
const RECENT_MS: u64 = 1_500;
/// Other nodes with few requests get so many milliseconds to show an outage. Then weaker evidence has to do.
const PATIENCE_MS: u64 = 8_000;
/// The shares of 5xx and of 4xx must rise by this much, because traffic is never quite the same for two minutes.
const SERVER_MARGIN: f64 = 0.01;
const CLIENT_MARGIN: f64 = 0.05;
const LARGE_RISE: f64 = 0.2;
/// The baseline of a node without any earlier request. Only 5xx that are Kong's own can be compared with it.
const PRESUMED: Share = Share { part: 5, all: 20 };

#[derive(Clone, Copy, Debug, Default)]
struct Share {
    part: u64,
    all: u64,
}

impl Share {
    fn value(self) -> f64 {
        self.part as f64 / self.all.max(1) as f64
    }

    /// The G statistic for "this share is higher than `base`"; 0 if it is not.
    fn above(self, base: Self) -> f64 {
        if self.value() <= base.value() || base.all == 0 {
            return 0.0;
        }
        let both = Self {
            part: self.part + base.part,
            all: self.all + base.all,
        }
        .value();
        let term = |seen: u64, expected: f64| {
            if seen == 0 {
                0.0
            } else {
                seen as f64 * (seen as f64 / expected).ln()
            }
        };
        let side = |s: Self| {
            term(s.part, both * s.all as f64) + term(s.all - s.part, (1.0 - both) * s.all as f64)
        };
        2.0 * (side(self) + side(base))
    }

    /// Whether this share is higher than `base` by the margin, and by a statistic of `limit`. Shares near one half drift most.
    fn exceeds(self, base: Self, margin: f64, limit: f64) -> bool {
        let drift = base.value() * (1.0 - base.value()) / 4.0;
        self.value() - base.value() > margin + drift && self.above(base) >= limit
    }
}

/// One kind of bad answer.
#[derive(Clone, Copy)]
struct Kind {
    name: &'static str,
    count: fn(&Counts) -> u64,
    margin: f64,
}

impl Kind {
    fn share(self, counts: Counts) -> Share {
        Share {
            part: (self.count)(&counts).min(counts.answers()),
            all: counts.answers(),
        }
    }

    /// The share in the node's past, or at its end if it was clearly higher then.
    fn before(self, node: History<'_>, at: Timestamp) -> Share {
        let node = node.up_to(at);
        let all = self.share(past(node, at));
        let last = self.share(node.last(JUST_BEFORE_MS));
        let usual = if last.exceeds(all, self.margin, SUSPECT) {
            last
        } else {
            all
        };

        // Trouble may have begun within these last seconds. Its full size is the baseline, or it would seem to grow.
        let starts = node.spans().map(|(span, _)| span.start);
        let sudden = starts
            .take_while(|start| at.since(*start) <= JUST_BEFORE_MS)
            .filter_map(|start| {
                let latest = self.share(node.since(start));
                let earlier = self.share(node.up_to(start).last(JUST_BEFORE_MS));
                (latest.all >= LEAST_BASELINE && latest.exceeds(earlier, self.margin, CERTAIN))
                    .then_some(latest)
            });
        sudden.fold(usual, |worst, share| {
            if share.value() > worst.value() {
                share
            } else {
                worst
            }
        })
    }
}

pub(super) fn server_errors(change: Change<'_>) -> Option<Finding> {
    let all = Kind {
        name: "5xx",
        count: |c| c.server_errors,
        margin: SERVER_MARGIN,
    };
    let own = Kind {
        count: |c| c.server_errors.saturating_sub(c.upstream_errors),
        ..all
    };

    let of_kong = rise(change, own, Some(PRESUMED));
    let (certainty, figures) = rise(change, all, None).or(of_kong.clone())?;
    let is_own = of_kong.is_some_and(|(own, _)| own == certainty || own == Certainty::Clear);
    Some(Finding {
        harm: if is_own {
            Harm::ServerErrors
        } else {
            Harm::UpstreamErrors
        },
        certainty,
        figures,
    })
}

pub(super) fn rejections(change: Change<'_>) -> Option<Finding> {
    let kind = Kind {
        name: "4xx",
        count: |c| c.client_errors,
        margin: CLIENT_MARGIN,
    };
    let (certainty, figures) = rise(change, kind, None)?;

    // A wave of bots adds requests, and as many succeed as before. Other nodes are the better witnesses of that.
    let before = past(change.node, change.at);
    let since = change.node.since(change.from);
    let growth = |now: Counts, count: fn(Counts) -> u64| {
        (count(now) * before.ms) as f64 / (count(before) * now.ms).max(1) as f64
    };
    let are_added = change.others.is_empty()
        && growth(since, |c| c.answers()) > 1.25
        && growth(since, |c| c.successes) > 0.75
        && growth(change.node.last(JUST_BEFORE_MS), |c| c.successes) > 0.25;
    let certainty = if are_added {
        Certainty::Explained
    } else {
        certainty
    };
    Some(Finding {
        harm: Harm::Rejections,
        certainty,
        figures,
    })
}

pub(super) fn successes_rose(before: Counts, since: Counts) -> bool {
    let successes = |c: Counts| Share {
        part: c.successes,
        all: c.answers(),
    };
    successes(since).exceeds(successes(before), CLIENT_MARGIN, LIKELY)
}

/// How sure it is that the share rose, and the figures. `presumed`: the baseline if there is no other.
fn rise(change: Change<'_>, kind: Kind, presumed: Option<Share>) -> Option<(Certainty, String)> {
    let since = kind.share(change.node.since(change.from));
    if since.part < 2 {
        return None;
    }

    // Slices of other nodes have other bounds, so their window is a little wider.
    let wider = change
        .from
        .minus_ms(change.node.until.since(change.from) / 6);
    let others = kind.share(change.others.iter().map(|other| other.since(wider)).sum());
    let own_past = kind.before(change.node, change.at);
    let before = [own_past, others]
        .into_iter()
        .find(|share| share.all >= LEAST_BASELINE)
        .or(presumed)?;
    if !since.exceeds(before, kind.margin, SUSPECT) {
        return None;
    }

    let answers = plural::count(since.all, "answer");
    let were = plural::verb(since.part, "were");
    let mut figures = format!(
        "{} of {answers} {were} {} since the change",
        since.part, kind.name
    );
    for (share, place) in [(own_past, "before"), (others, "on other nodes")] {
        if share.all > 0 {
            figures += &format!(", {} of {} {place}", share.part, share.all);
        }
    }

    // Bursts weigh the moments of an outage differently on each node, so a part of the rise elsewhere explains all of it.
    let others_past = kind.share(
        change
            .others
            .iter()
            .map(|other| past(*other, change.at))
            .sum(),
    );
    let their_rise = (others.value() - others_past.value()).max(0.0);
    let factor = if others.exceeds(others_past, kind.margin, LIKELY) {
        5.0
    } else {
        2.0
    };
    if others.all > 0 && factor * their_rise >= since.value() - before.value() {
        return Some((Certainty::Explained, figures));
    }

    // Nodes may have different clients, so the share of the others is lifted to this node's level.
    let lift = (before.value() - others_past.value()).max(0.0) * others.all as f64;
    let expected = Share {
        part: (others.part + lift as u64).min(others.all),
        ..others
    };
    let compared = change.compared();
    let judged = kind.share(compared.since(change.from));
    let is_patient = compared.until.since(change.from) < PATIENCE_MS;
    let limit = match others.part {
        _ if change.others.is_empty() => 0.0,
        0 if !is_patient && others.all < LEAST_BASELINE => 0.0,
        0 if !is_patient && judged.value() > before.value() + LARGE_RISE => SUSPECT,
        0 => LIKELY,
        _ => CERTAIN,
    };
    let is_beyond_others = judged.above(expected) >= limit;

    let earlier = kind.share(
        compared
            .up_to(compared.until.minus_ms(RECENT_MS))
            .since(change.from),
    );
    let recent = kind.share(compared.last(RECENT_MS));
    let lasts = earlier.exceeds(before, kind.margin, SUSPECT)
        && recent.value() - before.value() > (judged.value() - before.value()) / 3.0;

    let is_clear = judged.part >= LEAST_BAD
        && judged.exceeds(before, kind.margin, CERTAIN)
        && lasts
        && is_beyond_others;
    Some((
        if is_clear {
            Certainty::Clear
        } else {
            Certainty::Suspected
        },
        figures,
    ))
}
