//! The parts of spec and status for the plugin configurations that kctl manages.
//!
//! The leader gives one node of a group a [`ConfigTask`] for a numbered revision of the group's
//! configurations. That node's agent answers with a [`ConfigReport`]. Both carry the [`Grant`], the
//! log position that assigned the task, so that the leader can ignore a stale report.
//!
//! Other tools may change these configurations in Kong, which is called drift. To heal it, the
//! agent writes kctl's values again.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::codes::Code;
use crate::digest::Digest;
use crate::operation_id::OperationId;
use crate::plural;
use crate::spec::{Failure, FailureFacts, Grant, LatePlane};
use crate::time::Timestamp;
use crate::word_enum;

/// Tells an agent to compare the group's configurations with Kong's, to write the differences if
/// `write` is set, and to keep comparing. The agent works only while its lease from the leader
/// lasts, so that another node can safely take the task over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigTask {
    pub grant: Grant,
    pub revision: u32,
    /// The digest of the encrypted configurations, which the agent fetches from the leader.
    pub set: Digest,
    /// Write the configurations that this revision changes.
    pub write: bool,
    /// Also restore the configurations that others changed.
    pub heal: bool,
    /// Plugins that are being removed or are not installed. The agent leaves their configurations
    /// alone.
    pub except: BTreeSet<String>,
    /// Write nothing for now: a person holds the group, or the node that has the declarative file.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub held: bool,
    /// Configurations that Kong rejected when the revision was applied, by id. The agent does not
    /// try them again.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub refused: BTreeMap<String, Failure>,
    /// Limits `heal` to re-creating the configurations that kctl has created and the declarative
    /// file lacks. A node with such a file always gets `heal`, because agents write the file
    /// only then, so this says that the group has turned healing off.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_edits: bool,
}

/// Paths of secret fields in plugin configurations, such as `config.targets.*.key`, by plugin.
/// Fields that the schema of a plugin marks are secret anyway.
pub type SecretFields = BTreeMap<String, BTreeSet<String>>;

/// The result of the latest complete comparison for a [`ConfigTask`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigReport {
    pub grant: Grant,
    pub revision: u32,
    /// Complete comparisons under this grant.
    pub scans: u64,
    /// How many configurations the agent still has to write.
    pub pending: u32,
    /// How many configurations differ from Kong's: drifted, rejected, or not written yet.
    pub differing: u32,
    /// Describes the first few differing configurations, one sentence each. The sentences contain
    /// no configured values.
    pub first: Vec<String>,
    /// Configurations that Kong rejected, by id, with its messages.
    pub refused: BTreeMap<String, Failure>,
    /// Why the agent cannot compare or write at the moment. It retries.
    pub waiting: Option<Failure>,
    /// The latest repair of drift.
    #[serde(default)]
    pub healed: Option<HealReport>,
    /// Plugins that the comparison left out.
    #[serde(default)]
    pub except: BTreeSet<String>,
    /// Data planes that do not run the current configuration yet.
    #[serde(default)]
    pub late: Vec<LatePlane>,
    /// The configurations of [`Finishing`] plugins that Kong has rejected. The plugin's operation
    /// ends although Kong lacks them. Maps the configuration's id to its plugin.
    #[serde(default)]
    pub lacking: BTreeMap<String, String>,
    /// The first few drifted configurations that the agent does not heal.
    #[serde(default)]
    pub drift: Vec<Drift>,
    /// The plugins with a configuration that another tool has written again, with the same values
    /// but without kctl's tag. That is no drift, but an undo must not delete such a configuration.
    #[serde(default)]
    pub untagged: BTreeSet<String>,
    /// Edits by other tools beyond those in `drift`. Users do not see them. The leader reads them
    /// so that it suggests no undo that would conflict with one.
    #[serde(default)]
    pub other_edits: Vec<Drift>,
    /// The revisions that the agent has taken back while it had no leader. These count under any
    /// grant.
    #[serde(default)]
    pub taken_back: Vec<TakenBackRevision>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakenBackRevision {
    pub revision: u32,
    /// How many answers with 5xx the node had given on its routes.
    pub errors: u64,
}

/// A configuration that was changed without kctl.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drift {
    pub plugin: String,
    /// Such as "route cart". Empty for any configuration of the plugin.
    pub scope: String,
    /// The outermost fields, such as "config.minute". Empty for the whole configuration.
    pub fields: BTreeSet<String>,
    /// Describes the drift. It quotes no configured value, because that may be secret.
    pub text: String,
    /// The arguments that name the configuration in `kctl config set --restore`. Empty if Kong
    /// would reject kctl's version.
    pub restore: Vec<String>,
    /// The drift leaves routes without authentication.
    pub opens_routes: bool,
}

/// At most this many drifted configurations are shown as separate problems. One further problem
/// counts the rest.
const MAX_DRIFT_CONDITIONS: usize = 5;

/// The plugins whose operation, such as an upgrade, has taken its last step, and waits for one more
/// comparison of their configurations with Kong's. Maps each plugin's name to the digest of the
/// release that it had before.
pub type Finishing = BTreeMap<String, Digest>;

/// Configured values that no longer take effect on a node, because the plugin's new release
/// lacks their fields. They never enter the Raft log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DroppedValues {
    pub plugin: String,
    pub operation: OperationId,
    /// The release that lacks their fields.
    pub version: String,
    /// The first few, with masked secrets: `route pay: config.limit = 7`. Empty if Kong did not
    /// list them in time.
    pub first: Vec<String>,
    pub count: u64,
}

/// The newest round that restored configurations which others had changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealReport {
    pub at: Timestamp,
    /// A sentence about each configuration. It quotes no configured value.
    pub what: Vec<String>,
    /// The plugins whose drift was healed. `what` may also name configurations that were written
    /// only to catch up with an operation or a revision.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub plugins: BTreeSet<String>,
}

word_enum! {
    /// How a configuration in Kong compares with the one that kctl stored.
    pub enum ConfigState {
        /// kctl does not manage it.
        Foreign = "",
        InSync = "in sync",
        /// kctl leaves it alone, because its plugin is not installed or is being removed.
        Suspended = "suspended",
        /// kctl has changed it, but not yet written it to Kong.
        Waiting = "waiting",
        /// Changed without kctl.
        Drift = "drift",
        /// Deleted without kctl.
        Missing = "missing",
        /// Kong has it, but would not accept it again.
        Invalid = "invalid",
    }
}

/// Whether the code means that a person must fix the node's declarative file before kctl can
/// change it.
pub fn is_declarative_file_error(code: &Code) -> bool {
    matches!(
        code,
        Code::DECLARATIVE_CONFIG_DIFFERS | Code::DECLARATIVE_CONFIG_INVALID
    )
}

impl ConfigReport {
    /// An empty report for a task that begins.
    pub fn for_task(task: &ConfigTask) -> Self {
        Self {
            grant: task.grant,
            revision: task.revision,
            ..Self::default()
        }
    }

    /// What a person should know about `task`: configurations that Kong rejected, and changes that
    /// others made.
    pub fn conditions(&self, task: &ConfigTask) -> Vec<Failure> {
        let problems = [self.find_rejection(), self.find_file_error(task)];
        let problems = problems.into_iter().flatten();
        problems.chain(self.list_drift()).collect()
    }

    fn find_rejection(&self) -> Option<Failure> {
        let (_, first_failure) = self.refused.first_key_value()?;
        let message = format!(
            "Kong lacks {} of the plugin configurations: {}",
            self.refused.len(),
            first_failure.message
        );
        Some(Failure::new(first_failure.code.clone(), message))
    }

    fn find_file_error(&self, task: &ConfigTask) -> Option<Failure> {
        // While the revision is being written, users already see why the agent waits.
        if task.write {
            return None;
        }
        let failure = self.waiting.as_ref()?;
        is_declarative_file_error(&failure.code).then(|| failure.clone())
    }

    fn list_drift(&self) -> Vec<Failure> {
        let mut conditions = Vec::new();
        for drift in self.drift.iter().take(MAX_DRIFT_CONDITIONS) {
            let facts = FailureFacts {
                restore: drift.restore.clone(),
                opens_routes: drift.opens_routes,
                ..FailureFacts::default()
            };
            conditions.push(Failure {
                code: Code::CONFIG_DRIFT,
                message: format!("changed without kctl: {}", drift.text),
                facts: Some(Box::new(facts)),
            });
        }
        if self.drift.len() > MAX_DRIFT_CONDITIONS {
            // `drift` lists only the first few, so estimate the total from `differing`.
            let drifted = (self.differing as usize).saturating_sub(self.refused.len());
            let not_shown = drifted.max(self.drift.len()) - MAX_DRIFT_CONDITIONS;
            let rest = plural::count(not_shown, "more configuration");
            let message = format!("changed without kctl: {rest}");
            conditions.push(Failure::new(Code::CONFIG_DRIFT, message));
        }
        conditions
    }

    /// Whether Kong has every configuration, except those that it rejected.
    pub fn is_done(&self) -> bool {
        self.scans > 0 && self.waiting.is_none() && self.pending == 0
    }
}
