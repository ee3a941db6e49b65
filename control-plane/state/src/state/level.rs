//! Tracks the cluster's *feature level*, a version number for what all its members can decode and
//! apply, and says which level each command needs.
//!
//! An older member stops at a command that it cannot decode, and drops fields that it does not
//! know. So the leader proposes a command only if all members support its level. A changed rule of
//! `apply` holds only from its level on, which also makes old logs replay as they first did.

use kctl_protocol::level::Level;

use super::LogStamp;
use super::changes;
use super::command::{Command, Event, Rejection};
use super::configs::Configs;
use super::ephemeral::EphemeralChange;
use super::maintenance::{GroupChange, NodeChange};
use super::model::{ClusterState, Group, Release};
use super::operation::{Accepted, Intervention, Operation, OperationKind};
use super::rejections::superseded;

impl ClusterState {
    /// The state of a new cluster whose members all run this build.
    pub fn at_supported_level() -> Self {
        Self {
            feature_level: Level::SUPPORTED,
            ..Self::default()
        }
    }

    /// The level that all members are known to support. Members of level 2 did not store their
    /// level, so it is inferred from data that level 1 does not have.
    pub fn level(&self) -> Level {
        if self.feature_level > Level::TWO {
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
            Level::TWO
        } else {
            Level::ONE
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
    pub fn level(&self) -> Level {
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
            Self::SetConfigs { revision, .. } if revision.needs_level_seven() => Level::SEVEN,
            Self::StartChange { change, .. } if !change.suspects.is_empty() => Level::SEVEN,
            Self::RecordHealed { healed, .. } if !healed.plugins.is_empty() => Level::SEVEN,
            Self::SetConfigs { revision, .. } if revision.edits.is_some() => Level::SIX,
            Self::SetConfigs { revision, .. } => match &revision.watch {
                None => Level::TWO,
                Some(watch) if watch.max_watch_ms.is_some() => Level::SIX,
                Some(watch) if watch.scopes.is_empty() => Level::FOUR,
                Some(_) => Level::FIVE,
            },
            Self::ChangeEphemeral { change, .. } => match change {
                EphemeralChange::Excuse {
                    is_absent: true, ..
                } => Level::FOUR,
                _ => Level::THREE,
            },

            // These use a field or variant that is newer than the command itself.
            Self::ConcludeWatch { outcome, .. } if outcome.traffic_notes.is_some() => Level::SEVEN,
            Self::AdvanceCursor {
                traffic_notes: Some(_),
                ..
            } => Level::SEVEN,
            Self::ConcludeWatch { outcome, .. } if outcome.denials.is_some() => Level::SIX,
            Self::FinishOperation { unserved, .. } if !unserved.is_empty() => Level::FIVE,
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
            } => Level::FIVE,
            Self::ChangeAccess { change, .. } if change.is_for_ephemeral_nodes() => Level::THREE,

            // Otherwise a command needs the level that introduced it.
            Self::PruneBatch { .. }
            | Self::StartChange { .. }
            | Self::AdvanceChange { .. }
            | Self::AcceptDenials { .. } => Level::SIX,
            Self::AssignRehearsal { .. } | Self::PruneReleases { .. } => Level::FIVE,
            Self::ConcludeWatch { .. } => Level::FOUR,
            Self::ChangeSealingKey { .. } => Level::THREE,
            Self::AssignConfigApplier { .. }
            | Self::ConcludeConfigs { .. }
            | Self::RecordHealed { .. }
            | Self::ChangeAccess { .. } => Level::TWO,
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
            | Self::ApproveNode { .. } => Level::ONE,
        }
    }
}

/// The level that introduced the newest field which the release uses.
fn level_of_release(release: &Release) -> Level {
    if release.provisional {
        Level::FIVE
    } else if !release.libraries.is_empty() || !release.runtime().is_lua() {
        Level::FOUR
    } else if release.origin.is_some() {
        Level::THREE
    } else if !release.signatures.is_empty() {
        Level::TWO
    } else {
        Level::ONE
    }
}

/// The level that introduced the newest option which the operation uses.
fn level_of_operation(operation: &Operation) -> Level {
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
        Level::SIX
    } else if has_special_purpose || involves_rehearsal || policy.drops_values {
        Level::FIVE
    } else if !policy.accept.is_empty() || policy.configs_gone || is_watched_removal {
        Level::FOUR
    } else if policy.is_watched() || policy.urgent {
        Level::THREE
    } else if operation.force_config {
        Level::TWO
    } else {
        Level::ONE
    }
}

fn level_of_node_change(change: &NodeChange) -> Level {
    match change {
        NodeChange::Hold { .. }
        | NodeChange::Unhold
        | NodeChange::Reconcile
        | NodeChange::Decommission { .. }
        | NodeChange::Forget { .. }
        | NodeChange::Readmit { .. } => Level::ONE,
        NodeChange::LeaveWithPlugins | NodeChange::Stay => Level::THREE,
    }
}

fn level_of_group_change(change: &GroupChange) -> Level {
    match change {
        GroupChange::Hold
        | GroupChange::Unhold
        | GroupChange::Windows(_)
        | GroupChange::Expect(_)
        | GroupChange::SharesDatabase(_) => Level::ONE,
        GroupChange::HealConfigs(_)
        | GroupChange::ConfigsInFiles(_)
        | GroupChange::SecretFields { .. }
        | GroupChange::Signers(_) => Level::TWO,
        GroupChange::UndoDenials(_) | GroupChange::MaxWatch(_) => Level::SIX,
    }
}

/// Records that all members support `level`. The level never falls.
pub(super) fn raise(
    state: &mut ClusterState,
    at: LogStamp,
    level: Level,
) -> Result<Vec<Event>, Rejection> {
    if level <= state.feature_level {
        let message = format!(
            "the cluster has feature level {} already",
            state.feature_level
        );
        return Err(superseded(message));
    }
    if state.feature_level < Level::SIX && level >= Level::SIX {
        changes::record_earlier_changes(state);
    }
    if level >= Level::SEVEN {
        // The tasks on declarative files change with this level.
        state.mark_specs_changed(at);
    }
    state.feature_level = level;
    Ok(vec![Event::FeatureLevelRaised { level }])
}
