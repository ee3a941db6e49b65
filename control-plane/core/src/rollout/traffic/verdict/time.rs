//! Estimates the time of a request, and compares it.
//!
//! Kong's default logs have no times. By Little's law, the mean time is the number of requests in flight divided by their
//! rate. The wait for a worker is added: it is the time that Kong takes to tell that number.
//!
//! Websockets and long polls are in flight too. They show as a level below which the number never falls.

use kctl_shared::evidence::duration;
use kctl_shared::time::Timestamp;
use kctl_shared::timeline::{Counts, History, JUST_BEFORE_MS};

use super::{Certainty, Change, Finding, Harm, past};

/// Requests must take so many times as long.
const FACTOR: f64 = 3.0;
/// They must also take so many milliseconds longer inside Kong, or wait so much longer for a worker.
const LEAST_ADDED_MS: f64 = 40.0;
const LEAST_WAIT_MS: f64 = 250.0;
/// Caches fill in the first milliseconds after a change. Then requests must be slow in two windows in a row.
const WARM_UP_MS: u64 = 1_000;
const WINDOW_MS: u64 = 2_500;
/// Slow requests in the last so many milliseconds are a reason to watch on.
const GLANCE_MS: u64 = 600;
/// Other nodes explain it if their time rose by this part of what it rose here.
const SHARED: f64 = 0.2;
/// They also explain it if their time rose by the factor, and by so many milliseconds.
const SURELY_SLOWER_MS: f64 = 300.0;
const LEAST_REQUESTS: u64 = 3;

/// The estimated milliseconds of a request from `from` on; `None` if they are not measured.
pub fn estimate(node: History<'_>, from: Timestamp) -> Option<f64> {
    let counts = node.since(from);
    let least = least_in_flight(node, from.minus_ms(JUST_BEFORE_MS));
    let standing = if has_old_workers(node) || node.reloads().all(|at| at < from) {
        least
    } else {
        0.0
    };
    is_measured(counts).then(|| time(counts, standing))
}

pub(super) fn slowness(change: Change<'_>) -> Option<Finding> {
    let Change { node, at, .. } = change;
    let before = past(node, at);
    if before.requests < LEAST_REQUESTS {
        return None;
    }

    let compared = change.compared();
    let recent = compared.last(WINDOW_MS);
    let earlier = compared
        .up_to(compared.until.minus_ms(WINDOW_MS))
        .last(WINDOW_MS);
    // Long-lived connections stay with the old workers. Without those, clients that never pause are what keeps the level up.
    let is_all_traffic =
        node.reloads().any(|reload| reload >= at) && !has_old_workers(node) && recent.requests > 0;
    let standing = if is_all_traffic {
        0.0
    } else {
        standing(node.up_to(at))
    };
    let just_before = node.up_to(at).last(JUST_BEFORE_MS);
    let is_worse_lately = just_before.requests >= LEAST_REQUESTS
        && time(just_before, standing) > time(before, standing);
    let base = if is_worse_lately { just_before } else { before };

    let is_slow = |counts| {
        (before.readings >= 2 && is_slower(counts, base, standing)) || is_silent(counts, base)
    };
    let is_lasting = compared.until.since(change.from) >= WARM_UP_MS + 2 * WINDOW_MS
        && is_slow(earlier)
        && is_slow(recent)
        && time(recent, standing) * FACTOR > time(earlier, standing);
    let latest = node.since(at.max(node.until.minus_ms(GLANCE_MS)));
    // A single reading may miss a queue that the whole window shows.
    let is_settled = node.until.since(at) >= WARM_UP_MS + WINDOW_MS;
    if !(is_lasting || is_slow(latest) || (is_settled && is_slow(node.last(WINDOW_MS)))) {
        return None;
    }

    let now = if is_lasting {
        recent
    } else {
        node.since(at.max(node.until.minus_ms(WINDOW_MS)))
    };
    let was = time(base, standing);
    let is = time(now, standing);
    let elsewhere = change
        .others
        .iter()
        .filter_map(|other| times(*other, at, is_all_traffic));
    let elsewhere = elsewhere.max_by(|a, b| (a.1 - a.0).total_cmp(&(b.1 - b.0)));
    let hangs_alone = is_silent(recent, base)
        && change
            .others
            .iter()
            .all(|other| other.last(WINDOW_MS).readings > 0);
    let certainty = match elsewhere {
        _ if is_lasting && hangs_alone => Certainty::Clear,
        Some((low, high)) if high - low >= SHARED * (is - was) => Certainty::Explained,
        // With few requests, the two estimates differ widely.
        Some((low, high)) if high - low >= SURELY_SLOWER_MS && high >= FACTOR * low => {
            Certainty::Explained
        }
        _ if is_lasting => Certainty::Clear,
        _ => Certainty::Suspected,
    };
    // Cold caches on two nodes are neither a reason to watch on, nor worth telling.
    if certainty == Certainty::Explained && !is_settled {
        return None;
    }

    let shown = |ms: f64| duration(ms as u64);
    let others = elsewhere
        .map(|(_, theirs)| format!(", {} on other nodes", shown(theirs)))
        .unwrap_or_default();
    let figures = match now.requests {
        0 if before.readings < 2 => {
            format!("Kong has answered no request for {}", duration(now.ms))
        }
        0 => format!(
            "Kong has answered no request for {}; one took {} before{others}",
            duration(now.ms),
            shown(was)
        ),
        _ => format!(
            "a request takes about {} since the change, {} before{others}",
            shown(is),
            shown(was)
        ),
    };
    Some(Finding {
        harm: Harm::Slowness,
        certainty,
        figures,
    })
}

/// The time of a request on another node: a low one from before `at` or from a moment ago, and a high one of now.
fn times(other: History<'_>, at: Timestamp, is_all_traffic: bool) -> Option<(f64, f64)> {
    let before = past(other, at);
    let standing = if is_all_traffic {
        0.0
    } else {
        least_in_flight(other.up_to(at), at.minus_ms(before.ms))
    };
    let windows = [other.last(WINDOW_MS), other.last(2 * WINDOW_MS)]
        .into_iter()
        .filter(|counts| is_measured(*counts));
    let high = windows
        .map(|counts| time(counts, standing))
        .reduce(f64::max)?;

    // The node may have had cold caches itself before `at`.
    let earlier = other.up_to(other.until.minus_ms(WINDOW_MS)).last(WINDOW_MS);
    let lows = [before, earlier]
        .into_iter()
        .filter(|counts| counts.requests >= LEAST_REQUESTS);
    Some((
        lows.map(|counts| time(counts, standing))
            .reduce(f64::min)
            .unwrap_or_default(),
        high,
    ))
}

fn is_slower(now: Counts, base: Counts, standing: f64) -> bool {
    // A few long requests are chance, unless they hold up clients that send one request after the other.
    let expected = (base.requests * now.ms) as f64 / base.ms.max(1) as f64;
    let missing = expected - now.requests as f64;
    let variation = 2.0 * active(base, standing).sqrt();
    let chance = match missing {
        _ if missing < expected / 2.0 => 1.0 + variation,
        _ if missing < 3.0 * expected.sqrt() => 0.4 + variation,
        _ => 0.4,
    };
    let is_queued = inside(now, standing + chance) >= inside(base, standing) + LEAST_ADDED_MS;
    (is_queued || is_blocked(now, base)) && time(now, standing) >= FACTOR * time(base, standing)
}

/// Whether Kong answers neither clients nor the agent. A window is too short to show that as a multiple of slow requests.
fn is_silent(now: Counts, base: Counts) -> bool {
    now.requests + now.readings == 0 && is_blocked(now, base)
}

fn is_blocked(now: Counts, base: Counts) -> bool {
    wait(now) >= wait(base) + LEAST_WAIT_MS
}

/// The long-lived connections at the end of `node`. The lowest reading would also count steady traffic as such. Its requests in
/// flight vary by the square root of their number, and the lowest reading lies about two such deviations below the mean.
fn standing(node: History<'_>) -> f64 {
    let all = active(node.last(JUST_BEFORE_MS), 0.0);
    let least = least_in_flight(node, node.until.minus_ms(JUST_BEFORE_MS));
    least.min(all - ((all - least) / 2.0).powi(2)).max(0.0)
}

fn least_in_flight(node: History<'_>, from: Timestamp) -> f64 {
    node.within(from..node.until)
        .filter_map(|slice| slice.least_in_flight)
        .min()
        .unwrap_or_default() as f64
}

fn has_old_workers(node: History<'_>) -> bool {
    node.spans()
        .next()
        .is_some_and(|(_, slice)| slice.has_old_workers)
}

fn is_measured(counts: Counts) -> bool {
    counts.readings + counts.waited_ms > 0
}

fn time(counts: Counts, standing: f64) -> f64 {
    inside(counts, standing) + wait(counts)
}

fn inside(counts: Counts, standing: f64) -> f64 {
    active(counts, standing) * counts.ms as f64 / counts.requests.max(1) as f64
}

fn wait(counts: Counts) -> f64 {
    counts.waited_ms as f64 / counts.readings.max(1) as f64
}

/// The mean number of requests in flight.
fn active(counts: Counts, standing: f64) -> f64 {
    (counts.in_flight as f64 / counts.readings.max(1) as f64 - standing).max(0.0)
}
