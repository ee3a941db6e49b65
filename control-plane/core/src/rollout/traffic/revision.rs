//! Watches a revision of plugin configurations, from when Kong has it until the nodes have served it for a while.
//!
//! It reaches all nodes at once, so each is compared only with its own past. More 4xx and slower answers are often what a
//! configuration is for, and so they are only reported.

use std::cmp::Reverse;
use std::ops::Range;

use kctl_shared::codes::Code;
use kctl_shared::name::GroupName;
use kctl_shared::spec::Failure;
use kctl_shared::time::Timestamp;
use kctl_shared::traffic::{WATCH_MS, WATCH_REQUESTS};

use super::verdict::{self, Certainty, Change, Finding, Harm};
use super::witness::Witness;
use super::{LATER_WAVE_MS, is_judged_elsewhere, summary};
use crate::rollout::fleet::{Fleet, Liveness};
use crate::rollout::served::propagation;
use crate::rollout::{WaitingOn, database};
use crate::state::configs::{ConfigRevision, WatchOutcome};
use crate::state::model::ClusterState;
use crate::state::operation::TrafficCheck;

/// A revision may wait long before it is written. The writing itself begins at most so many milliseconds before its end.
const WRITING_MS: u64 = 30_000;
/// A watch waits at most so many milliseconds for a node's database.
const OUTAGE_MS: u64 = 300_000;

pub(in crate::rollout) enum Progress {
    Open(WaitingOn),
    Over(WatchOutcome),
}

/// `None` unless Kong has the revision and its watch has no outcome yet.
pub(in crate::rollout) fn watch(
    state: &ClusterState,
    fleet: &Fleet,
    now: Timestamp,
    group: &GroupName,
    revision: &ConfigRevision,
) -> Option<Progress> {
    let watch = revision
        .watch
        .as_ref()
        .filter(|watch| watch.outcome.is_none())?;
    let written = watch.written_at?;
    let at = revision.at.max(written.minus_ms(WRITING_MS));
    let open = |reason, message| {
        Some(Progress::Open(WaitingOn {
            node: None,
            reason,
            message,
            since: written,
        }))
    };

    let nodes = Witness::serving(state, fleet, group)
        .into_iter()
        .filter(|_| watch.check != TrafficCheck::Off);
    let judged: Vec<_> = nodes
        .map(|w| (w, findings(state, group, &w, at..written)))
        .collect();
    let undoes = |finding: &&Finding| {
        watch.check == TrafficCheck::Enforce
            && finding.certainty == Certainty::Clear
            && matches!(
                finding.harm,
                Harm::Crashes | Harm::Throws | Harm::ServerErrors
            )
    };
    if let Some((witness, finding)) = judged
        .iter()
        .find_map(|(w, all)| Some((w, all.iter().find(undoes)?)))
    {
        let logs = witness.log_line(at, |line| revision.plugins.contains(&line.plugin));
        let harm = Failure::new(
            finding.harm.code(),
            format!("{}: {}{logs}", witness.node, finding.figures),
        );
        return Some(Progress::Over(WatchOutcome {
            harm: Some(harm),
            ..WatchOutcome::default()
        }));
    }

    // A new leader does not know yet whether there is traffic.
    let is_unheard = |node| fleet.liveness(node, now) == Liveness::Unknown;
    if now.since(fleet.leader_since) < WATCH_MS
        && state.nodes_of(group).any(|(node, _)| is_unheard(node))
    {
        return open(Code::IN_PROGRESS, "the nodes are about to report".into());
    }

    let mut busy = Witness::serving(state, fleet, group);
    busy.retain(|witness| witness.is_busy(at, now));
    let delay = busy
        .iter()
        .map(|witness| witness.traffic.config_delay_ms)
        .max()
        .unwrap_or_default();

    // A node gets the revision from its database, so the watch begins anew after an outage.
    let outage = busy
        .iter()
        .find_map(|witness| database::outage(fleet, witness.node, now));
    if let Some(outage) = outage
        .as_ref()
        .filter(|outage| now.since(outage.since.min(written)) < OUTAGE_MS)
    {
        return Some(Progress::Open(outage.clone()));
    }
    let reports = busy
        .iter()
        .filter_map(|witness| fleet.reports.get(witness.node));
    let resumed = reports
        .map(|report| report.database_changed_at)
        .fold(written, Timestamp::max);
    let served = resumed.min(written.plus_ms(OUTAGE_MS)).plus_ms(delay);
    if now < served {
        let message = format!(
            "up to {} s until every node serves the revision",
            delay.div_ceil(1000)
        );
        return open(Code::WATCHING_TRAFFIC, message);
    }

    let writer = state
        .groups
        .get(group)?
        .configs
        .applier
        .as_ref()
        .map(|(node, _)| node);
    if let Some(waiting) = propagation(state, fleet, now, group, writer, written) {
        return Some(Progress::Open(waiting));
    }

    // Most workers had the revision well before `served`, so their time counts.
    let end = served.plus_ms(WATCH_MS.saturating_sub(delay).max(LATER_WAVE_MS));
    let is_complete = busy.iter().all(|witness| witness.history.until >= end)
        || busy
            .iter()
            .map(|witness| witness.history.since(served).requests)
            .sum::<u64>()
            >= WATCH_REQUESTS;
    let is_in_doubt = judged
        .iter()
        .flat_map(|(_, all)| all)
        .any(|finding| finding.certainty == Certainty::Suspected);
    if watch.check != TrafficCheck::Off
        && (!is_complete || is_in_doubt)
        && !busy.is_empty()
        && now < served.plus_ms(WATCH_MS)
    {
        return open(Code::WATCHING_TRAFFIC, "watching what clients get".into());
    }

    let mut checked = match watch.check {
        TrafficCheck::Off => summary::UNCHECKED.to_owned(),
        TrafficCheck::Report | TrafficCheck::Enforce => {
            summary::of_group(state, fleet, group, &judged, at)
        }
    };
    if let Some(WaitingOn {
        node: Some(node),
        message,
        ..
    }) = outage
    {
        checked += &format!("; not checked on {node}: {message}");
    }
    let is_worse = judged
        .iter()
        .flat_map(|(_, all)| all)
        .any(|finding| finding.certainty == Certainty::Clear);
    Some(Progress::Over(WatchOutcome {
        checked,
        is_worse,
        ..WatchOutcome::default()
    }))
}

/// What is or may be worse on a node since the `writing` of a revision began, gravest first.
///
/// Until every worker has the revision, answers without it thin out a rise. So the answers after that are also judged alone.
fn findings(
    state: &ClusterState,
    group: &GroupName,
    witness: &Witness<'_>,
    writing: Range<Timestamp>,
) -> Vec<Finding> {
    let at = writing.start;
    let served = writing.end.plus_ms(witness.traffic.config_delay_ms);
    let mut findings = witness.findings(state, at, &[], |error| {
        !is_judged_elsewhere(state, group, error)
    });

    // No reload marks `at` in the timeline, so its slice grows with age. Without that slice, the past would lose its end.
    let straddling = witness
        .history
        .spans()
        .map(|(span, _)| span)
        .find(|span| span.start < at);
    let at = straddling.map_or(at, |span| span.end.max(at));
    findings.extend(verdict::judge(Change {
        node: witness.history,
        at,
        from: served.max(at),
        others: &[],
    }));

    findings.sort_by_key(|finding| (finding.harm, Reverse(finding.certainty)));
    findings.dedup_by_key(|finding| finding.harm);
    findings
}
