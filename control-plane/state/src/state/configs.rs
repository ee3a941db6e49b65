//! Applies the commands about the plugin configurations that kctl manages in a group.
//!
//! 1. [`set`] adds a revision: a new version of the group's whole set of configurations.
//! 2. [`assign`] chooses the *applier*, the node that writes the revision to Kong.
//! 3. [`conclude`] records that the applier has written it. Before that, [`amend`] records the
//!    values that Kong has stored in place of the given ones.
//! 4. [`conclude_watch`] records whether traffic showed harm afterwards. Harm can lead to an undo.
//!
//! The state holds no value of any configuration. A revision names an encrypted artifact with the
//! values.
//!
//! The applier works under a *grant*, the log position of its task. Its report counts only if it
//! quotes the present grant.
//!
//! Agents leave the configurations of some plugins alone, such as one that is being removed
//! ([`suspended_plugins`]). A report counts only if it skipped exactly those.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

mod operations;

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::codes::Code;
use kctl_protocol::configs::HealReport;
use kctl_protocol::digest::Digest;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::spec::{Failure, Grant};
use kctl_protocol::time::Timestamp;

use super::changes::ChangeRecord;
use super::command::{Event, LogStamp, Rejection};
use super::format_migration::{FormerFormat, replay};
use super::model::ClusterState;
use super::rejections::{superseded, unknown_group};
pub use super::stored::configs::{
    ConfigRevision, Configs, Denials, EditSummary, PluginEdits, RevisionEdits, RevisionWatch,
    WatchOutcome,
};
pub(super) use operations::{begin_finishing, end_operation, has_managed_configs};
pub use operations::{has_lost_configs, is_outdated, is_suspended, suspended_plugins};

/// Revisions that a group keeps, unless its kept changes need more. Each one holds a complete set,
/// so the number limits the disk that they take.
const KEPT_REVISIONS: usize = 20;

/// Adds a revision, which becomes what Kong should have.
///
/// # Errors
/// `CONFIG_CHANGED` when the newest revision was replaced or concluded since `revision` was
/// planned; `REQUEST_ID_REUSED`.
pub(super) fn set(
    state: &mut ClusterState,
    at: LogStamp,
    group: &GroupName,
    revision: ConfigRevision,
) -> Result<Vec<Event>, Rejection> {
    let record = state
        .groups
        .get_mut(group)
        .ok_or_else(|| unknown_group(group))?;

    // Recognize a retry before checking the number: its own first try has already taken that
    // number.
    let configs = &mut record.configs;
    if let Some(earlier) = configs
        .revisions
        .iter()
        .find(|earlier| earlier.request.id == revision.request.id)
    {
        return answer_retry(group, earlier, &revision);
    }

    let newest = configs.newest().map_or(0, |revision| revision.number);
    // A revision that was planned before Kong had its predecessor includes the edits of both. If
    // Kong has the predecessor by now, repeating its edits could overwrite what others did since.
    let includes_former_edits = revision
        .edits
        .as_ref()
        .is_some_and(|edits| edits.has_former_edits);
    let is_former_written = configs
        .newest()
        .is_some_and(|former| former.applied.is_some());
    if revision.number != newest + 1 || (includes_former_edits && is_former_written) {
        let message = format!("the configurations of group {group} changed in the meantime");
        return Err(Rejection::new(Code::CONFIG_CHANGED, message).hint("run the command again"));
    }

    let number = revision.number;
    configs.revisions.push(ConfigRevision {
        at: at.proposed_at,
        applied: None,
        ..revision
    });
    forget_oldest_revisions(configs, &record.changes);

    // A new grant keeps a report about the former revision from concluding this one.
    renew_applier_grant(configs, at);
    state.mark_specs_changed(at);
    Ok(vec![Event::ConfigsSet {
        group: group.clone(),
        revision: number,
    }])
}

/// Enforces [`KEPT_REVISIONS`], but keeps what an undo of `changes` needs: their revisions, and the
/// one before the oldest of those.
fn forget_oldest_revisions(configs: &mut Configs, changes: &[ChangeRecord]) {
    let oldest_undoable = changes.iter().flat_map(ChangeRecord::revisions).min();
    let excess = configs.revisions.len().saturating_sub(KEPT_REVISIONS);
    // The revisions are sorted by number, so the unneeded ones come first.
    let unneeded = configs.revisions[..excess].partition_point(|revision| {
        oldest_undoable.is_none_or(|oldest| revision.number + 1 < oldest)
    });
    configs.revisions.drain(..unneeded);
}

/// Repeats the answer to the `earlier` request with the same id, if both requests are equal.
fn answer_retry(
    group: &GroupName,
    earlier: &ConfigRevision,
    revision: &ConfigRevision,
) -> Result<Vec<Event>, Rejection> {
    if earlier.request == revision.request {
        Ok(vec![Event::ConfigsSet {
            group: group.clone(),
            revision: earlier.number,
        }])
    } else {
        let message = format!(
            "request id {} belongs to another request",
            revision.request.id
        );
        Err(Rejection::new(Code::REQUEST_ID_REUSED, message)
            .hint("use a new --request-id for a new request"))
    }
}

fn renew_applier_grant(configs: &mut Configs, at: LogStamp) {
    if let Some((_node, grant)) = &mut configs.applier {
        *grant = at.grant();
    }
}

/// Makes `node` the applier, in place of the one with the grant `replaces`.
///
/// # Errors
/// `SUPERSEDED`.
pub(super) fn assign(
    state: &mut ClusterState,
    at: LogStamp,
    group: &GroupName,
    node: NodeId,
    replaces: Option<Grant>,
) -> Result<Vec<Event>, Rejection> {
    let is_eligible = state
        .nodes
        .get(&node)
        .is_some_and(|record| record.group == *group && record.facts.has_admin_api);
    let rejection = || {
        superseded(format!(
            "node {node} cannot write the configurations of group {group}"
        ))
    };
    let record = state.groups.get_mut(group).ok_or_else(rejection)?;
    let current_grant = record.configs.applier_grant();
    if !is_eligible || current_grant != replaces {
        return Err(rejection());
    }

    record.configs.applier = Some((node.clone(), at.grant()));
    state.mark_specs_changed(at);
    Ok(vec![Event::ConfigApplierAssigned {
        group: group.clone(),
        node,
    }])
}

/// Gives the newest revision another `set`, which the applier has made from the present one.
///
/// # Errors
/// `SUPERSEDED` when the set is for another grant.
pub(super) fn amend(
    state: &mut ClusterState,
    at: LogStamp,
    group: &GroupName,
    reported_grant: Grant,
    set: Digest,
) -> Result<Vec<Event>, Rejection> {
    let rejection = || superseded(format!("group {group} waits for another answer"));
    let configs = &mut state.groups.get_mut(group).ok_or_else(rejection)?.configs;
    if configs.applier_grant() != Some(reported_grant) {
        return Err(rejection());
    }
    configs.revisions.last_mut().ok_or_else(rejection)?.set = set;
    state.mark_specs_changed(at);
    Ok(vec![Event::ConfigsAmended {
        group: group.clone(),
    }])
}

/// Records that Kong has the newest revision, except for the `refused` configurations.
///
/// # Errors
/// `SUPERSEDED` when the report is for another grant, a newer revision exists, or the applier
/// skipped other plugins than those that are suspended now.
pub(super) fn conclude(
    state: &mut ClusterState,
    at: LogStamp,
    group: &GroupName,
    reported_grant: Grant,
    refused: BTreeMap<String, Failure>,
    skipped_plugins: &BTreeSet<String>,
) -> Result<Vec<Event>, Rejection> {
    let rejection = || superseded(format!("group {group} waits for another answer"));
    let record = state.groups.get(group).ok_or_else(rejection)?;
    let is_current = record.configs.applier_grant() == Some(reported_grant)
        || Mutant::ConfigAnswerUnchecked.is_planted();
    if !is_current || suspended_plugins(state, record) != *skipped_plugins {
        return Err(rejection());
    }

    let configs = &mut state.groups.get_mut(group).ok_or_else(rejection)?.configs;
    let newest = configs
        .revisions
        .last_mut()
        .filter(|revision| revision.applied.is_none())
        .ok_or_else(rejection)?;
    let revision = newest.number;
    let count = refused.len();
    // `Some` marks the revision as written, and holds the configurations that Kong rejected.
    newest.applied = Some(refused);
    start_watches(configs, at.proposed_at, state.former_format);
    // The new grant revokes the task to write, so that an agent with the old grant cannot
    // overwrite later changes in Kong.
    renew_applier_grant(configs, at);
    state.mark_specs_changed(at);
    Ok(vec![Event::ConfigsApplied {
        group: group.clone(),
        revision,
        refused: count,
    }])
}

/// Notes for each new revision that a node now has the task to write it, and may do so.
pub(super) fn note_offers(state: &mut ClusterState, at: LogStamp) {
    if !state.former_format.has_ways_back() {
        return;
    }
    for group in state.groups.values_mut() {
        if group.configs.applier.is_none() || group.hold.is_some() {
            continue;
        }
        let newest_first = group.configs.revisions.iter_mut().rev();
        let unwritten = newest_first.take_while(|revision| revision.applied.is_none());
        for watch in unwritten.flat_map(|revision| &mut revision.watch) {
            watch.offered_at.get_or_insert(at.proposed_at);
        }
    }
}

/// Starts all open watches on traffic that have not begun. That includes older revisions which were
/// never written themselves, because the newest one has brought their edits to Kong.
fn start_watches(configs: &mut Configs, written_at: Timestamp, format: FormerFormat) {
    let numbers = if format.has_ways_back() {
        Vec::from_iter(configs.open_watches().map(|revision| revision.number))
    } else {
        replay::list_open_watches(configs)
    };
    for number in numbers {
        if let Some(watch) = configs.watch_mut(number) {
            watch.written_at.get_or_insert(written_at);
        }
    }
}

/// Records the outcome of a revision's watch, and frees the data that the watch no longer needs.
///
/// # Errors
/// `SUPERSEDED` when the watch has its outcome.
pub(super) fn conclude_watch(
    state: &mut ClusterState,
    at: LogStamp,
    group: &GroupName,
    revision: u32,
    outcome: WatchOutcome,
) -> Result<Vec<Event>, Rejection> {
    let not_watched = || {
        superseded(format!(
            "revision {revision} of group {group} is not being watched"
        ))
    };
    let record = state.groups.get_mut(group).ok_or_else(not_watched)?;
    let is_open = if state.former_format.has_ways_back() {
        let mut watched = record.configs.open_watches();
        watched.any(|open| open.number == revision)
    } else {
        replay::can_record_outcome(&record.configs, revision, &outcome)
    };
    if !is_open {
        return Err(not_watched());
    }

    // The leader judges a revision's routes for a while after the outcome.
    // Only such revisions have `edits`.
    let is_judged_after_outcome = record
        .configs
        .revision(revision)
        .is_some_and(|own| own.edits.is_some());
    let watch = record.configs.watch_mut(revision).ok_or_else(not_watched)?;
    // Former formats have a second outcome after a failed undo, which lacks the `denials`.
    let former_denials = watch.outcome.take().and_then(|former| former.denials);
    watch.outcome = Some(WatchOutcome {
        denials: outcome.denials.or(former_denials),
        ..outcome
    });
    for effect in std::mem::take(&mut watch.asked).into_keys() {
        watch.intended = watch.intended.with(effect);
    }
    if !is_judged_after_outcome {
        watch.scopes.clear();
    }
    if state.former_format.has_ways_back() {
        state.mark_specs_changed(at);
    }
    Ok(vec![Event::ConfigsWatched {
        group: group.clone(),
        revision,
    }])
}

/// Records that `node` has restored configurations which others had changed.
///
/// # Errors
/// `SUPERSEDED` when the report is for another grant or is recorded already.
pub(super) fn record_healed(
    state: &mut ClusterState,
    at: LogStamp,
    group: &GroupName,
    node: NodeId,
    reported_grant: Grant,
    healed: &HealReport,
) -> Result<Vec<Event>, Rejection> {
    let rejection = || superseded(format!("group {group} waits for another answer"));
    let configs = &mut state.groups.get_mut(group).ok_or_else(rejection)?.configs;
    let is_current = configs.applier_grant() == Some(reported_grant);
    if !is_current || configs.is_heal_recorded(&node, healed.at) {
        return Err(rejection());
    }
    configs.healed.insert(node.clone(), healed.at);
    super::changes::record_repair(state, at, group, &node, healed);
    Ok(vec![Event::ConfigsHealed {
        group: group.clone(),
        node,
    }])
}
