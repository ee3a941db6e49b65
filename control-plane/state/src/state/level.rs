//! Tracks the cluster's *feature level*, a version number for what all its members can decode and
//! apply, and says which level each command needs.
//!
//! An older member stops at a command that it cannot decode, and drops fields that it does not
//! know. So the leader proposes a command only if all members support its level. A changed rule of
//! `apply` holds only from its level on, which also makes old logs replay as they first did.

use kctl_protocol::level::FeatureLevel;

use super::LogStamp;
use super::changes;
use super::command::{Command, Event, Rejection};
use super::configs::{ConfigRevision, Configs};
use super::ephemeral::EphemeralChange;
use super::maintenance::{GroupChange, NodeChange};
use super::model::{ClusterState, Group, Release};
use super::operation::{Accepted, Intervention, Operation, OperationKind};
use super::rejections::superseded;

impl ClusterState {
    /// The state of a new cluster whose members all run this build.
    pub fn at_supported_level() -> Self {
        Self {
            feature_level: FeatureLevel::SUPPORTED,
            ..Self::default()
        }
    }

    /// The level that all members are known to support. Members of level 2 did not store their
    /// level, so it is inferred from data that level 1 does not have.
    pub fn level(&self) -> FeatureLevel {
        if self.feature_level > FeatureLevel::TWO {
            return self.feature_level;
        }
        let has_configs_or_signers =
            |group: &Group| group.configs != Configs::default() || !group.signers.is_empty();
        let has_level_two_data = self.access.is_secured()
            || self.groups.values().any(has_configs_or_signers)
            || self
                .releases
                .values()
                .any(|release| !release.signatures.is_empty());
        if has_level_two_data {
            FeatureLevel::TWO
        } else {
            FeatureLevel::ONE
        }
    }

    /// Whether no command has changed the state yet.
    pub fn is_new(&self) -> bool {
        self.audit.count == 0
    }
}

impl Command {
    /// The lowest level whose members decode the whole command. Every variant is named, so that a
    /// new one needs a decision.
    pub fn level(&self) -> FeatureLevel {
        match self {
            // The level of these commands depends on their content.
            Self::RegisterRelease { release } => level_of_release(release),
            Self::StartOperation { operation } => level_of_operation(operation),
            Self::StartBatch { operations } => operations
                .iter()
                .map(level_of_operation)
                .max()
                .unwrap_or_default(),
            Self::ChangeNode { change, .. } => level_of_node_change(change),
            Self::ChangeGroup { change, .. } => level_of_group_change(change),
            Self::RaiseFeatureLevel { level } => *level,
            Self::ConcludeRehearsal { report, .. } => report.level(),
            Self::SetConfigs { revision, .. } => level_of_revision(revision),
            Self::ChangeEphemeral { change, .. } => match change {
                EphemeralChange::Excuse {
                    is_absent: true, ..
                } => FeatureLevel::FOUR,
                _ => FeatureLevel::THREE,
            },

            // These use a field or variant that is newer than the command itself. The first match
            // wins, so higher levels come first.
            Self::StartChange { change, .. } if !change.suspects.is_empty() => FeatureLevel::SEVEN,
            Self::RecordHealed { healed, .. } if !healed.plugins.is_empty() => FeatureLevel::SEVEN,
            Self::ConcludeWatch { outcome, .. } if outcome.traffic_notes.is_some() => {
                FeatureLevel::SEVEN
            }
            Self::AdvanceCursor {
                traffic_notes: Some(_),
                ..
            } => FeatureLevel::SEVEN,
            Self::ConcludeWatch { outcome, .. } if outcome.denials.is_some() => FeatureLevel::SIX,
            Self::FinishOperation { unserved, .. } if !unserved.is_empty() => FeatureLevel::FIVE,
            Self::AdvanceCursor {
                checked: Some(_), ..
            }
            | Self::Pause {
                failed_node: Some(_),
                ..
            }
            | Self::Intervene {
                what: Intervention::Undo,
                ..
            } => FeatureLevel::FIVE,
            Self::ChangeAccess { change, .. } if change.is_for_ephemeral_nodes() => {
                FeatureLevel::THREE
            }

            // Otherwise a command needs the level that introduced it.
            Self::PruneBatch { .. }
            | Self::StartChange { .. }
            | Self::AdvanceChange { .. }
            | Self::AcceptDenials { .. } => FeatureLevel::SIX,
            Self::AssignRehearsal { .. } | Self::PruneReleases { .. } => FeatureLevel::FIVE,
            Self::ConcludeWatch { .. } => FeatureLevel::FOUR,
            Self::ChangeSealingKey { .. } => FeatureLevel::THREE,
            Self::AssignConfigApplier { .. }
            | Self::ConcludeConfigs { .. }
            | Self::RecordHealed { .. }
            | Self::ChangeAccess { .. } => FeatureLevel::TWO,
            Self::RegisterNode { .. }
            | Self::Dispatch { .. }
            | Self::Settle { .. }
            | Self::AdvanceCursor { .. }
            | Self::Reroute { .. }
            | Self::AssignApplier { .. }
            | Self::RecordEntities { .. }
            | Self::ConcludeAttach { .. }
            | Self::Pin { .. }
            | Self::MintSealingKey { .. }
            | Self::FinishOperation { .. }
            | Self::FailVerifiedNodes { .. }
            | Self::Pause { .. }
            | Self::Intervene { .. }
            | Self::ForgetLeftover { .. }
            | Self::AdmitMember { .. }
            | Self::DismissMember { .. }
            | Self::ApproveNode { .. } => FeatureLevel::ONE,
        }
    }
}

/// The level that introduced the newest field which the revision of configurations uses.
fn level_of_revision(revision: &ConfigRevision) -> FeatureLevel {
    if revision.needs_level_seven() {
        return FeatureLevel::SEVEN;
    }
    if revision.edits.is_some() {
        return FeatureLevel::SIX;
    }
    match &revision.watch {
        Some(watch) if watch.max_watch_ms.is_some() => FeatureLevel::SIX,
        Some(watch) if !watch.scopes.is_empty() => FeatureLevel::FIVE,
        Some(_) => FeatureLevel::FOUR,
        None => FeatureLevel::TWO,
    }
}

/// The level that introduced the newest field which the release uses.
fn level_of_release(release: &Release) -> FeatureLevel {
    if release.provisional {
        FeatureLevel::FIVE
    } else if !release.libraries.is_empty() || !release.runtime().is_lua() {
        FeatureLevel::FOUR
    } else if release.origin.is_some() {
        FeatureLevel::THREE
    } else if !release.signatures.is_empty() {
        FeatureLevel::TWO
    } else {
        FeatureLevel::ONE
    }
}

/// The level that introduced the newest option which the operation uses.
fn level_of_operation(operation: &Operation) -> FeatureLevel {
    let policy = &operation.policy;
    let is_watched_removal = operation.kind == OperationKind::Remove && policy.is_watched();
    let involves_rehearsal = operation.rehearsal.is_some()
        || policy.rehearsal_only
        || policy.accept.contains(&Accepted::Open);
    // For example a fix or an undo, instead of an ordinary change.
    let has_special_purpose = !policy.purpose.is_change();
    if operation.migrations.is_some()
        || policy.max_watch_ms.is_some()
        || policy.accept.contains(&Accepted::Rehearsal)
    {
        FeatureLevel::SIX
    } else if has_special_purpose || involves_rehearsal || policy.drops_values {
        FeatureLevel::FIVE
    } else if !policy.accept.is_empty() || policy.configs_gone || is_watched_removal {
        FeatureLevel::FOUR
    } else if policy.is_watched() || policy.urgent {
        FeatureLevel::THREE
    } else if operation.force_config {
        FeatureLevel::TWO
    } else {
        FeatureLevel::ONE
    }
}

fn level_of_node_change(change: &NodeChange) -> FeatureLevel {
    match change {
        NodeChange::Hold { .. }
        | NodeChange::Unhold
        | NodeChange::Reconcile
        | NodeChange::Decommission { .. }
        | NodeChange::Forget { .. }
        | NodeChange::Readmit { .. } => FeatureLevel::ONE,
        NodeChange::LeaveWithPlugins | NodeChange::Stay => FeatureLevel::THREE,
    }
}

fn level_of_group_change(change: &GroupChange) -> FeatureLevel {
    match change {
        GroupChange::Hold
        | GroupChange::Unhold
        | GroupChange::Windows(_)
        | GroupChange::Expect(_)
        | GroupChange::SharesDatabase(_) => FeatureLevel::ONE,
        GroupChange::HealConfigs(_)
        | GroupChange::ConfigsInFiles(_)
        | GroupChange::SecretFields { .. }
        | GroupChange::Signers(_) => FeatureLevel::TWO,
        GroupChange::UndoDenials(_) | GroupChange::MaxWatch(_) => FeatureLevel::SIX,
    }
}

/// Records that all members support `level`. The level never falls.
pub(super) fn raise(
    state: &mut ClusterState,
    at: LogStamp,
    level: FeatureLevel,
) -> Result<Vec<Event>, Rejection> {
    if level <= state.feature_level {
        let message = format!(
            "the cluster has feature level {} already",
            state.feature_level
        );
        return Err(superseded(message));
    }
    // Level 6 begins to store each group's list of changes.
    if state.feature_level < FeatureLevel::SIX && level >= FeatureLevel::SIX {
        changes::record_earlier_changes(state);
    }
    if level >= FeatureLevel::SEVEN {
        // This level changes the specs of nodes without a database: it tells their agents to keep
        // other tools' edits in the declarative file (`keeps_edits`).
        state.mark_specs_changed(at);
    }
    state.feature_level = level;
    Ok(vec![Event::FeatureLevelRaised { level }])
}
