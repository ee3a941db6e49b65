//! Harm that shows outside of a watch: crashes and growing memory at any time, 5xx and slow requests soon after a change.

use kctl_shared::codes::Code;
use kctl_shared::evidence::duration;
use kctl_shared::name::{GroupName, NodeId};
use kctl_shared::plural::count;
use kctl_shared::spec::Failure;
use kctl_shared::time::Timestamp;
use kctl_shared::timeline::{Growth, History};

use super::verdict::{self, Certainty, Change, Harm};
use super::witness::Witness;
use crate::rollout::fleet::Fleet;
use crate::state::model::{ClusterState, Group};
use crate::state::operation::{Accepted, Phase};

/// For so many milliseconds after a change, a node is compared with the time before it.
pub const AFTER_CHANGE_MS: u64 = 600_000;
/// Answers since the latest change stand for the present, up to so many milliseconds.
const PRESENT_MS: u64 = 30_000;
/// A crash is shown for so many milliseconds, unless Kong reloads.
const CRASH_MS: u64 = 300_000;

/// What harms the node's clients now.
pub fn harm(state: &ClusterState, fleet: &Fleet, node: &NodeId, now: Timestamp) -> Vec<Failure> {
    let group = state
        .nodes
        .get(node)
        .and_then(|record| state.groups.get_key_value(&record.group));
    let (Some(witness), Some((name, group))) = (Witness::of(fleet, node), group) else {
        return Vec::new();
    };
    let history = witness.history;
    let mut found = Vec::new();

    // What came before the latest reload or rollback says nothing about the present.
    let restored = restored_at(state, name, witness.traffic.config_delay_ms);
    let present = history.reloads().next().max(restored).unwrap_or_default();
    let from = present.max(now.minus_ms(CRASH_MS));
    if let crashes @ 1.. = history.since(from).crashes {
        let workers = count(crashes, "worker");
        let last = &witness.traffic.last_crash;
        let message =
            format!("{workers} of Kong crashed in the last minutes; the last one exited {last}");
        found.push(Failure::new(Code::WORKERS_CRASH, message));
    }
    if !witness.is_fresh(now) {
        return found;
    }

    found.extend(
        history
            .growth()
            .map(|growth| Failure::new(Code::MEMORY_GROWS, grown(growth))),
    );
    found.extend(rises(state, group, history, present, now));
    found
}

/// Since when a node serves without the group's latest change that was taken back. `delay_ms`: its delay for configurations.
pub(crate) fn restored_at(
    state: &ClusterState,
    group: &GroupName,
    delay_ms: u64,
) -> Option<Timestamp> {
    let undo = state
        .groups
        .get(group)?
        .configs
        .newest()
        .filter(|revision| revision.undo_to.is_some());
    let undone = undo
        .and_then(|revision| revision.watch.as_ref()?.written_at)
        .map(|written| written.plus_ms(delay_ms));
    let failed = state
        .operations
        .values()
        .filter(|o| o.group == *group && o.phase != Phase::Succeeded);
    failed
        .filter_map(|operation| operation.finished_at)
        .max()
        .max(undone)
}

pub(super) fn grown(Growth { from, to, ms }: Growth) -> String {
    format!(
        "the workers' memory keeps growing: from {} to {} MiB in {}",
        from >> 20,
        to >> 20,
        duration(ms)
    )
}

/// A later change would hide the harm of an earlier one, so each recent change is a baseline.
fn rises(
    state: &ClusterState,
    group: &Group,
    node: History<'_>,
    present: Timestamp,
    now: Timestamp,
) -> Vec<Failure> {
    let is_recent = |at: &Timestamp| now.since(*at) < AFTER_CHANGE_MS;
    let revisions = group
        .configs
        .revisions
        .iter()
        .rev()
        .map(|revision| revision.at);
    let changes: Vec<_> = node
        .reloads()
        .take_while(is_recent)
        .chain(revisions.take_while(is_recent))
        .collect();
    let from = changes
        .iter()
        .copied()
        .fold(present.max(now.minus_ms(PRESENT_MS)), Timestamp::max);
    let is_slow_on_purpose = || {
        let recent = group
            .history
            .values()
            .filter_map(|all| all.last())
            .filter(|change| is_recent(&change.at));
        let operations = recent
            .map(|change| &change.operation)
            .chain(group.plugins.values().flat_map(|p| &p.operation));
        operations
            .filter_map(|id| state.operations.get(id))
            .any(|o| o.policy.accept.contains(&Accepted::Slower))
    };

    let mut found: Vec<Failure> = Vec::new();
    for at in changes {
        for finding in verdict::judge(Change {
            node,
            at,
            from,
            others: &[],
        }) {
            let is_shown = match finding.harm {
                Harm::ServerErrors | Harm::UpstreamErrors => true,
                Harm::Slowness => !is_slow_on_purpose(),
                Harm::Crashes | Harm::Throws | Harm::Rejections => false,
            };
            let code = finding.harm.code();
            if is_shown
                && finding.certainty == Certainty::Clear
                && found.iter().all(|known| known.code != code)
            {
                found.push(Failure::new(code, finding.figures));
            }
        }
    }
    found
}
