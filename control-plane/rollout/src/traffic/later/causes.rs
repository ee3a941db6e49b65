//! Decides which recent change is to blame for a [`Turn`], the moment at which a route's responses
//! got worse. That moment is known only as a range, `turn.began`: from the last usual response to
//! the time by which the harm had surely begun.
//!
//! The candidates are operations and revisions of configurations, the parts of changes
//! ([`ChangePart`]). An effect is what one part did to one plugin.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::intent::IntendedEffects;
use kctl_protocol::routes::Span;
use kctl_protocol::time::Timestamp;
use kctl_state::state::changes::effects::{self, ChangePart, PartEffect};
use kctl_state::state::model::{ClusterState, Group};
use kctl_state::state::operation::StepKind;

use crate::route_watches::part_key;
use crate::route_watches::recent::RecentPart;
use crate::traffic::ongoing::find_served_at;
use crate::traffic::verdict::finding::Harm;
use crate::traffic::verdict::routes::turn::Turn;

/// How far off the time of a response may be in logs and samples.
const BLUR_MS: u64 = 1_000;
/// A route is rarely used if its requests are this far apart. A rollout does not wait for it.
const RARE_PAUSE_MS: u64 = 3_500;

/// A recent operation or revision, and what has become of it.
pub(super) struct Cause<'a> {
    pub recent: RecentPart<'a>,
    /// The key under which agents report its routes.
    key: String,
    /// The plugins for which it is in effect.
    plugins: BTreeSet<&'a str>,
    /// Whether agents report which routes it affects. If not, it may affect any.
    is_watched: bool,
    /// Since when it may have reached clients. For a release, that is after the part's own start.
    began_at: Timestamp,
    /// Since when all of Kong's workers have it.
    served_at: Option<Timestamp>,
    fate: Fate,
}

#[derive(Clone, Copy, PartialEq)]
enum Fate {
    Lasts,
    /// It was rolled back or undone.
    Reverted {
        at: Timestamp,
    },
    /// It takes an earlier change back.
    Undo {
        /// When the oldest part that it takes back began; this also identifies that part.
        undone_start: Timestamp,
        has_ended_harm: bool,
    },
}

/// Lists the `parts` that may be to blame, oldest first like `parts`. Kong's workers get a
/// configuration within `delay_ms`.
pub(super) fn list<'a>(
    state: &'a ClusterState,
    parts: &[RecentPart<'a>],
    delay_ms: u64,
    now: Timestamp,
) -> Vec<Cause<'a>> {
    let mut histories = BTreeMap::new();
    let mut has_any_passed = false;
    let mut causes = Vec::new();
    for recent in parts {
        let Some(group) = state.groups.get(recent.group) else {
            continue;
        };
        let history = histories.entry(recent.group).or_insert_with(|| History {
            state,
            group,
            effects: effects::list(state, group, &group.changes),
            delay_ms,
            now,
        });
        // Agents report routes for the first part that has passed the traffic check of its own
        // rollout, and for all parts after it.
        has_any_passed |= recent.has_passed();
        let own = history.list_effects_of(recent.part);
        // Taking existing configurations over changes nothing for clients.
        if own.iter().any(PartEffect::only_adopts) {
            continue;
        }
        let lasting = own.iter().filter(|effect| effect.undone_by.is_none());
        causes.push(Cause {
            recent: *recent,
            key: part_key(recent.group, recent.part),
            plugins: lasting.map(|effect| effect.plugin).collect(),
            is_watched: has_any_passed,
            began_at: find_start(recent.part),
            served_at: history.find_served_since(recent.part),
            fate: history.find_fate(recent.part, &own),
        });
    }
    causes
}

/// A release reaches no client before its first wave.
fn find_start(part: ChangePart<'_>) -> Timestamp {
    if let ChangePart::Release(operation) = part
        && let Some(wave) = operation.steps_of(StepKind::Enable).next()
        && let Some(at) = wave
            .nodes
            .values()
            .filter_map(|entry| entry.dispatched_at)
            .min()
    {
        return at;
    }
    part.began_at()
}

/// The changes of one group.
struct History<'a> {
    state: &'a ClusterState,
    group: &'a Group,
    effects: Vec<PartEffect<'a>>,
    delay_ms: u64,
    now: Timestamp,
}

impl<'a> History<'a> {
    fn list_effects_of(&self, part: ChangePart<'_>) -> Vec<PartEffect<'a>> {
        self.effects
            .iter()
            .filter(|effect| effect.part.is(part))
            .copied()
            .collect()
    }

    /// Since when all of Kong's workers have the part.
    fn find_served_since(&self, part: ChangePart<'_>) -> Option<Timestamp> {
        match part {
            ChangePart::Release(operation) => operation.finished_at,
            ChangePart::Configs(revision) => find_served_at(revision, self.delay_ms),
        }
    }

    /// `own` has the effects of `part`. A part that was rolled back has none.
    fn find_fate(&self, part: ChangePart<'a>, own: &[PartEffect<'a>]) -> Fate {
        let Some(lasting) = own.iter().find(|effect| effect.undone_by.is_none()) else {
            let revert = self.find_revert(part, own);
            let served_since = revert.and_then(|revert| self.find_served_since(revert));
            let at = served_since.unwrap_or(self.now);
            return Fate::Reverted { at };
        };
        if !lasting.is_undo() {
            return Fate::Lasts;
        }
        // Effects are newest first, so this finds the oldest one that the undo took back.
        let mut effects = self.effects.iter();
        let undone = effects.rfind(|effect| effect.undone_by == Some(lasting.change.number));
        Fate::Undo {
            undone_start: undone
                .map(|effect| effect.part.began_at())
                .unwrap_or_default(),
            has_ended_harm: lasting.has_ended_harm(self.state, self.group),
        }
    }

    /// What has taken `part` back: a later undo, the revision that follows a harmful one, or else
    /// the part's own rollback.
    fn find_revert(&self, part: ChangePart<'a>, own: &[PartEffect<'a>]) -> Option<ChangePart<'a>> {
        let undo = self.effects.iter().find(|undo| {
            own.iter()
                .any(|effect| effect.undone_by == Some(undo.change.number))
        });
        match (undo, part) {
            (Some(undo), _) => Some(undo.part),
            (None, ChangePart::Configs(revision)) if revision.harm().is_some() => self
                .group
                .configs
                .revision(revision.number + 1)
                .map(ChangePart::Configs),
            (None, _) => Some(part),
        }
    }
}

impl Cause<'_> {
    /// Whether it may affect a route, given the keys of the watches that include the route.
    pub fn may_touch(&self, watch_keys: &BTreeSet<&str>) -> bool {
        !self.is_watched || watch_keys.contains(self.key.as_str())
    }

    /// Whether it was reverted, and the responses in `span` are from while it was in effect. They
    /// say nothing about the present.
    pub fn invalidates(&self, span: &Span) -> bool {
        let Fate::Reverted { at } = self.fate else {
            return false;
        };
        self.began_at <= span.middle() && span.last <= at.plus_ms(BLUR_MS)
    }

    /// Whether a person may have made the change for this very effect.
    fn may_intend(&self, harm: Harm) -> bool {
        let effect = harm.effect();
        let is_meant_by_undo =
            self.fate != Fate::Lasts && !IntendedEffects::of_undo().stops(effect);
        is_meant_by_undo || self.recent.part.may_intend(effect)
    }

    /// Whether the route still gave a usual answer after all workers had this change.
    fn has_served_well(&self, turn: &Turn) -> bool {
        self.served_at.is_some_and(|at| at < *turn.began.start())
    }

    /// Whether this is a later change to a plugin of `cause`, and the route has shown no harm since
    /// all workers got it.
    fn may_have_fixed(&self, cause: &Self, turn: &Turn) -> bool {
        self.began_at > cause.began_at
            && self.shares_plugin_with(cause)
            && self
                .served_at
                .is_some_and(|at| turn.latest_at <= at.plus_ms(BLUR_MS))
    }

    /// Whether it undoes one of the `candidates`. It then only restores the route's past.
    fn undoes_any(&self, candidates: &[&Self]) -> bool {
        let Fate::Undo { undone_start, .. } = self.fate else {
            return false;
        };
        candidates
            .iter()
            .any(|other| other.recent.part.began_at() == undone_start)
    }

    /// Whether it may send a rarely used route to a wrong upstream. On a busier route, its watch
    /// would have found that.
    fn may_misdirect(&self, turn: &Turn) -> bool {
        let may_reach_upstream = !self.recent.part.spares_upstreams() && self.fate == Fate::Lasts;
        let pause_before_harm_ms = turn.began.end().since(*turn.began.start());
        let is_rare = pause_before_harm_ms >= RARE_PAUSE_MS;
        may_reach_upstream && is_rare && !self.has_served_well(turn)
    }

    fn shares_plugin_with(&self, other: &Self) -> bool {
        !self.plugins.is_disjoint(&other.plugins)
    }
}

/// Chooses which of a route's `candidates` to blame for the turn, normally the last one before it.
/// Blames none if the turn may be intended, an upstream's own outage, or fixed already.
pub(super) fn blame<'c, 'a>(candidates: &[&'c Cause<'a>], turn: &Turn) -> Option<&'c Cause<'a>> {
    let mut suspects = list_in_effect(candidates, turn);
    let last = *suspects.last()?;
    // An earlier change stays a suspect unless the route worked with it, or it is only an undo.
    suspects.retain(|other| {
        let is_ruled_out = other.has_served_well(turn) || other.undoes_any(candidates);
        other.key == last.key || !is_ruled_out
    });
    if suspects.iter().any(|other| other.may_intend(turn.harm)) {
        return None;
    }
    let cause = match turn.harm {
        Harm::UpstreamErrors => suspects
            .into_iter()
            .rfind(|other| other.may_misdirect(turn))?,
        _ => last,
    };

    let may_be_fixed = candidates
        .iter()
        .any(|later| later.may_have_fixed(cause, turn));
    // An undo that has ended harm is never blamed.
    let is_cure = matches!(cause.fate, Fate::Undo { has_ended_harm, .. } if has_ended_harm);
    // The harm counts only within the minutes after a change has passed its own traffic check.
    let watched_until = cause.recent.watched_until;
    let began_in_time = watched_until.is_some_and(|until| *turn.began.end() < until);
    (cause.recent.has_passed() && began_in_time && !is_cure && !may_be_fixed).then_some(cause)
}

/// If a route's `candidates` first configured a plugin and then changed its release, finds when
/// Kong began to serve that configuration. Denials that began then are intended. So a release that
/// ends them is no fix: it admits clients that the plugin should deny.
pub(super) fn find_first_configuration(candidates: &[&Cause<'_>]) -> Option<Timestamp> {
    let mut lasting = candidates.to_vec();
    lasting.retain(|cause| cause.is_watched && cause.fate == Fate::Lasts);
    let release = lasting
        .iter()
        .rfind(|cause| matches!(cause.recent.part, ChangePart::Release(_)))?;
    let first = lasting
        .iter()
        .find(|cause| cause.shares_plugin_with(release))?;
    match first.recent.part {
        ChangePart::Configs(_) => first.served_at,
        ChangePart::Release(_) => None,
    }
}

/// Lists the `candidates` that began before the turn and are still in effect.
fn list_in_effect<'c, 'a>(candidates: &[&'c Cause<'a>], turn: &Turn) -> Vec<&'c Cause<'a>> {
    let mut earlier = candidates.to_vec();
    earlier.retain(|cause| cause.is_watched && cause.began_at <= turn.began.end().plus_ms(BLUR_MS));
    let last_lasting_start = earlier
        .iter()
        .rfind(|cause| cause.fate == Fate::Lasts)
        .map(|cause| cause.began_at);
    earlier.retain(|cause| match cause.fate {
        Fate::Lasts => true,
        Fate::Reverted { .. } => false,
        // Drop an undo if it and the undone change both came after the last lasting one: they
        // cancel out.
        Fate::Undo { undone_start, .. } => last_lasting_start.is_none_or(|at| undone_start <= at),
    });
    earlier
}
