//! The revisions of the plugin configurations that kctl manages in a group.
//!
//! A person makes a revision, and a node writes it to Kong. The leader then watches traffic, and
//! undoes the revision if it harms clients. A revision holds no values, but the digest of an
//! encrypted file with the whole set of configurations. A *grant* is the log position of the
//! decision that gave a node its task.
//!
//! [`crate::state::configs`] has the rules that change this data.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeTo;

use kctl_protocol::configs::{Finishing, SecretFields};
use kctl_protocol::digest::Digest;
use kctl_protocol::intent::{Effect, IntendedEffects};
use kctl_protocol::name::NodeId;
use kctl_protocol::routes::RouteScope;
use kctl_protocol::spec::{Failure, Grant};
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic_notes::TrafficNotes;
use serde::{Deserialize, Serialize};

use super::operation::{RequestKey, TrafficCheck};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Configs {
    /// Oldest first. The newest is what Kong should have.
    pub revisions: Vec<ConfigRevision>,
    /// The only node that may write configurations to Kong, and the grant for its task.
    pub applier: Option<(NodeId, Grant)>,
    /// Undo what others change in these configurations. Otherwise such drift is only reported.
    pub heal: bool,
    /// For nodes without a database: every node writes the configurations into its own declarative
    /// file.
    #[serde(default)]
    pub in_files: bool,
    /// Secret fields that the plugins' schemas do not mark.
    #[serde(default)]
    pub secrets: SecretFields,
    /// When each node last undid drift, by its latest report that the audit log has. This
    /// keeps a repeated report from being logged twice.
    #[serde(default)]
    pub healed: BTreeMap<NodeId, Timestamp>,
    /// Plugins whose operation, such as an upgrade, has taken its last step, each with its former
    /// release. The operation waits until agents have compared the configurations with Kong again.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub finishing: Finishing,
    /// When a plugin that these revisions configure was last installed anew after a removal. It is
    /// kept here because the plugin's history loses that time at the next removal or when trimmed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub reinstalled: BTreeMap<String, Timestamp>,
    /// A setting of formats before 8. Only the replay of their logs reads it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub undoes_denials: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigRevision {
    /// From 1, never used again.
    pub number: u32,
    /// The encrypted set of configurations.
    pub set: Digest,
    /// How many configurations the set has.
    pub count: u32,
    /// The plugins that the set configures.
    pub plugins: BTreeSet<String>,
    /// What changed, such as "2 created, 1 deleted".
    pub summary: String,
    /// For an undo that returns to the whole set of an earlier revision: that revision.
    pub undo_to: Option<u32>,
    pub request: RequestKey,
    pub reason: String,
    pub at: Timestamp,
    /// Set once Kong has the set. Holds the configurations that Kong rejected, by id, with its
    /// messages.
    pub applied: Option<BTreeMap<String, Failure>>,
    /// `None` if kctl did not check the traffic yet when it made the revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub watch: Option<RevisionWatch>,
    /// What the revision changes in Kong. `None` if kctl did not record that yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub edits: Option<RevisionEdits>,
    /// For an undo that takes back the edits of one revision and keeps later ones: that revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reverts: Option<u32>,
    /// A person took configurations back while clients were harmed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rescue: bool,
    /// See [`super::changes::ChangeRecord::intent`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub intent: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevisionEdits {
    pub by_plugin: BTreeMap<String, PluginEdits>,
    /// The encrypted file with all edits and their values. Secrets are masked in it.
    pub values: Digest,
    /// The fields that had values from `DECK_` variables, in this revision or an earlier one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub variable_fields: SecretFields,
    /// The revision only puts kctl's tag on configurations. No undo takes that back.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub only_adopts: bool,
    /// The revision restores kctl's values where others had changed them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_repair: bool,
    /// For an automatic undo: descriptions, without values, of what it did not take back because
    /// others had changed it since.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept: Vec<String>,
    /// The earlier changes that had stopped halfway, and whose missing steps this `apply` replaces.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub completes: BTreeSet<u32>,
    /// The plugins whose configurations others had changed before this revision did. `by_plugin`
    /// compares with Kong, so it does not tell how kctl's own values changed there.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub meets_drift: BTreeSet<String>,
    /// Kong did not have the former revision yet when this one was planned, so this one's set has
    /// the edits of both.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_former_edits: bool,
    /// The set lists configurations that kctl has deleted. Agents report if another tool creates
    /// them again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lists_deleted: bool,
}

/// The configurations of one plugin that a revision creates, updates or deletes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PluginEdits {
    /// The first edits, up to a limit that keeps the state small.
    pub first: Vec<EditSummary>,
    /// How many there are besides `first`.
    pub more: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EditSummary {
    /// What the configuration is attached to, such as "service shop" or "global".
    pub scope: String,
    /// The routes that it applies to.
    pub routes: RouteScope,
    /// "created", "deleted", "adopted", or the names of the updated fields.
    pub what: String,
    /// The updated fields. Empty if the edit is about the whole configuration: it creates, deletes,
    /// enables or disables it, or updates too many fields to list.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub fields: BTreeSet<String>,
}

impl EditSummary {
    /// Whether it may overwrite what an `earlier` edit of the same configuration has set.
    pub fn may_replace(&self, earlier: &Self) -> bool {
        self.fields.is_empty()
            || earlier.fields.is_empty()
            || !self.fields.is_disjoint(&earlier.fields)
    }
}

impl PluginEdits {
    /// Whether both may have edited the same field.
    pub fn may_overlap(&self, other: &Self) -> bool {
        let has_unnamed_edits = self.more + other.more > 0;
        has_unnamed_edits
            || self.first.iter().any(|edit| {
                let mut others = other.first.iter();
                others.any(|other| other.scope == edit.scope && other.may_replace(edit))
            })
    }

    /// One line for each edit, such as "key-auth, service shop: key_names". The audit log has
    /// these lines, so they are part of the format.
    pub fn describe(&self, plugin: &str) -> Vec<String> {
        let mut lines: Vec<_> = self
            .first
            .iter()
            .map(|edit| format!("{plugin}, {}: {}", edit.scope, edit.what))
            .collect();
        if self.more > 0 {
            lines.push(format!("{plugin}: {} more", self.more));
        }
        lines
    }
}

/// The leader's check of traffic after Kong got a revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevisionWatch {
    pub check: TrafficCheck,
    /// When a node may first have got the revision. The traffic before is the baseline.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offered_at: Option<Timestamp>,
    /// Since when Kong has the revision for certain.
    pub written_at: Option<Timestamp>,
    pub outcome: Option<WatchOutcome>,
    /// The old and new scopes of the configurations that the revision creates, changes or deletes.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub scopes: BTreeSet<RouteScope>,
    /// The effects that the command asks for in all these scopes, or that a person has accepted.
    #[serde(default, skip_serializing_if = "IntendedEffects::is_empty")]
    pub intended: IntendedEffects,
    /// The effects that it asks for in only some scopes. They join `intended` with the outcome.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub asked: BTreeMap<Effect, BTreeSet<RouteScope>>,
    /// The upstreams are known to get the same requests as before.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub spares_upstreams: bool,
    /// Before format 8: a person has said that denials are intended.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accepts_denials: bool,
    /// Limits each wait for traffic, in place of the group's setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_watch_ms: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchOutcome {
    /// What was checked, and what could not be.
    pub checked: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traffic_notes: Option<Box<TrafficNotes>>,
    /// Clients are served worse, in a way that may be intended.
    pub is_worse: bool,
    /// Why the leader undoes the revision.
    pub harm: Option<Failure>,
    /// Why the leader has given up the undo. Since format 8, the change has that instead.
    pub undo_failure: Option<Failure>,
    /// Before format 8, they were no `harm` by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub denials: Option<Denials>,
}

/// A revision has turned steady successes into 4xx.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Denials {
    /// Such as "on route cart, 9 of 9 answers were 4xx since the change, 0 of 80 before".
    pub figures: String,
    /// Each [`EditSummary::scope`] that is known to cover none of the denied routes.
    pub unrelated_scopes: BTreeSet<String>,
}

impl ConfigRevision {
    pub fn is_undo(&self) -> bool {
        self.undo_to.is_some() || self.reverts.is_some()
    }

    pub fn is_repair(&self) -> bool {
        self.edits.as_ref().is_some_and(|edits| edits.is_repair)
    }

    pub fn edits_of(&self, plugin: &str) -> Option<&PluginEdits> {
        self.edits.as_ref()?.by_plugin.get(plugin)
    }

    /// The harm for which the leader undoes the revision, or has undone it.
    pub fn harm(&self) -> Option<&Failure> {
        self.outcome()?.harm.as_ref()
    }

    /// One line for each edit. Without known edits, only their number.
    pub fn describe(&self) -> Vec<String> {
        let by_plugin = self.edits.iter().flat_map(|edits| &edits.by_plugin);
        let lines: Vec<_> = by_plugin
            .flat_map(|(plugin, edits)| edits.describe(plugin))
            .collect();
        if lines.is_empty() {
            return vec![format!("configurations: {}", self.summary)];
        }
        lines
    }

    pub fn outcome(&self) -> Option<&WatchOutcome> {
        self.watch.as_ref()?.outcome.as_ref()
    }

    /// When a node may first have got it; `None` while no node has the task to write it.
    pub fn offered_at(&self) -> Option<Timestamp> {
        let watch = self.watch.as_ref()?;
        // Before format 8, only the write was recorded.
        watch.offered_at.or(watch.written_at.map(|_| self.at))
    }

    pub fn check(&self) -> TrafficCheck {
        let watch = self.watch.as_ref();
        watch.map_or(TrafficCheck::Off, |watch| watch.check)
    }

    pub fn has_open_watch(&self) -> bool {
        self.watch.is_some() && self.outcome().is_none()
    }

    /// Whether Kong has the revision, but its watch has no outcome yet.
    pub fn is_watched(&self) -> bool {
        self.has_open_watch() && self.watch.iter().any(|watch| watch.written_at.is_some())
    }

    /// How many configurations it creates, updates or deletes.
    pub fn count_edits(&self) -> usize {
        let by_plugin = self.edits.iter().flat_map(|edits| edits.by_plugin.values());
        by_plugin.map(|edits| edits.first.len() + edits.more).sum()
    }
}

impl Configs {
    pub fn revision(&self, number: u32) -> Option<&ConfigRevision> {
        self.revisions
            .iter()
            .rfind(|revision| revision.number == number)
    }

    pub fn applier_node(&self) -> Option<&NodeId> {
        self.applier.as_ref().map(|(node, _)| node)
    }

    pub fn applier_grant(&self) -> Option<Grant> {
        self.applier.as_ref().map(|(_, grant)| *grant)
    }

    pub fn revision_before(&self, revision: &ConfigRevision) -> Option<&ConfigRevision> {
        self.revision(revision.number.checked_sub(1)?)
    }

    /// The plugins whose configurations the revision changes. If its edits are unknown, all plugins
    /// that it may have changed.
    pub fn list_edited_plugins<'a>(&'a self, revision: &'a ConfigRevision) -> BTreeSet<&'a str> {
        if let Some(edits) = &revision.edits {
            return edits.by_plugin.keys().map(String::as_str).collect();
        }
        self.revision_before(revision)
            .into_iter()
            .chain([revision])
            .flat_map(|revision| &revision.plugins)
            .map(String::as_str)
            .collect()
    }

    pub fn newest(&self) -> Option<&ConfigRevision> {
        self.revisions.last()
    }

    /// The fields that have had a value from a `DECK_` variable.
    pub fn variable_fields(&self) -> SecretFields {
        let edits = self.newest().and_then(|newest| newest.edits.as_ref());
        edits.map_or_default(|edits| edits.variable_fields.clone())
    }

    /// The secret fields that no schema marks: those that the group names, and those from variables.
    pub fn list_secret_fields(&self) -> SecretFields {
        let mut fields = self.variable_fields();
        for (plugin, paths) in &self.secrets {
            let known = fields.entry(plugin.clone()).or_default();
            known.extend(paths.iter().cloned());
        }
        fields
    }

    /// The revisions whose watch has no outcome yet, oldest first.
    pub fn open_watches(&self) -> impl Iterator<Item = &ConfigRevision> {
        let revisions = self.revisions.iter();
        revisions.filter(|revision| revision.has_open_watch())
    }

    /// Ends the open watches among the revisions at these positions, without a verdict.
    pub(in crate::state) fn end_watches(&mut self, positions: RangeTo<usize>, why: &str) {
        let revisions = self.revisions[positions].iter_mut();
        for watch in revisions.flat_map(|revision| &mut revision.watch) {
            watch.outcome.get_or_insert_with(|| WatchOutcome {
                checked: format!("not checked ({why})"),
                ..WatchOutcome::default()
            });
        }
    }

    pub(in crate::state) fn watch_mut(&mut self, number: u32) -> Option<&mut RevisionWatch> {
        let mut revisions = self.revisions.iter_mut();
        revisions
            .rfind(|revision| revision.number == number)?
            .watch
            .as_mut()
    }

    /// The newest revision, if agents have to write it or compare Kong with it. An empty set needs
    /// neither once Kong has it, unless it lists deleted configurations.
    pub fn current(&self) -> Option<&ConfigRevision> {
        self.newest().filter(|revision| {
            let lists_deleted = revision
                .edits
                .as_ref()
                .is_some_and(|edits| edits.lists_deleted);
            revision.count > 0 || lists_deleted || revision.applied.is_none()
        })
    }

    /// Whether the audit log already has what `node` restored at `at`.
    pub fn is_heal_recorded(&self, node: &NodeId, at: Timestamp) -> bool {
        self.healed
            .get(node)
            .is_some_and(|recorded| *recorded >= at)
    }
}
