//! A change: the ordered steps of one command in a group, followed by those of its way back.
//!
//! A step refers to its parts: operations, or a revision of configurations. Their progress and
//! results stay in their own records. [`crate::state::changes`] has the rules that change this data.

use std::collections::BTreeSet;

use kctl_protocol::attention::join_names;
use kctl_protocol::change::{ChangeKind, ChangeStepKind};
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::operation_id::{OperationId, derive_request_id};
use kctl_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::operation::RequestKey;
use crate::state::CONTROL_PLANE;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeRecord {
    /// From 1, never used again in the group.
    pub number: u32,
    pub kind: ChangeKind,
    pub request: RequestKey,
    /// A key for the result that the command asks for: a hash of the state that `kctl apply` wants,
    /// or the subject of an undo. A repeated command has the same key, and joins this change.
    pub intent: Option<String>,
    /// Empty if it is not known.
    pub author: String,
    pub reason: String,
    pub at: Timestamp,
    /// The change that this one takes back.
    pub undoes: Option<u32>,
    /// The change whose state this one restores, by taking all later ones back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub returns_to: Option<u32>,
    /// It is an undo that began while clients were harmed.
    pub is_rescue: bool,
    /// For a rescue: the plugins that may have caused the harm. If empty, all plugins of the undone
    /// change are suspected.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub suspects: BTreeSet<String>,
    pub steps: Vec<ChangeStep>,
    /// How many steps the leader has started or skipped.
    pub started: usize,
    /// The encrypted file with the requests of all steps. Set exactly while one may still start.
    /// The way back needs none.
    pub requests: Option<Digest>,
    /// Why the remaining steps never start, or why the change is taken back.
    pub failure: Option<Fault>,
    /// If a step fails, the leader takes the change back. Cleared when the leader stops it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rolls_back: bool,
    /// Why the way back has stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo_failure: Option<Fault>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeStep {
    pub kind: ChangeStepKind,
    /// What the step is to do, such as "install rate-guard 1.1.0". It contains no values of
    /// configurations.
    pub task: String,
    pub plugins: BTreeSet<String>,
    /// The releases that the step will install. The catalogue keeps them until then.
    pub releases: BTreeSet<Digest>,
    /// The revision of configurations that the step takes back, for its `plugins`.
    pub reverts: Option<u32>,
    /// An operation, batch or revision with one of these request ids becomes a part of the step.
    pub request_ids: BTreeSet<String>,
    /// The operations that the step has started.
    pub operations: Vec<OperationId>,
    /// The number of the revision that the step has made.
    pub revision: Option<u32>,
    /// The revision with which the way back has undone `revision`.
    pub rollback: Option<u32>,
    /// For a step of the way back: the index of the step that it takes back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub takes_back: Option<usize>,
    /// It never starts, although [`ChangeRecord::started`] counts it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_skipped: bool,
}

impl ChangeRecord {
    /// A change without steps. The state machine sets its number, author and time.
    pub fn new(kind: ChangeKind, request: RequestKey, reason: String) -> Self {
        Self {
            number: 0,
            kind,
            request,
            intent: None,
            author: String::new(),
            reason,
            at: Timestamp::default(),
            undoes: None,
            returns_to: None,
            is_rescue: false,
            suspects: BTreeSet::new(),
            steps: Vec::new(),
            started: 0,
            requests: None,
            failure: None,
            rolls_back: false,
            undo_failure: None,
        }
    }

    /// The id of the request that step `index` makes. It is derived, so a new leader repeats the
    /// request as a retry.
    pub fn step_id(&self, group: &GroupName, index: usize) -> String {
        derive_request_id(&self.request.id, group.as_str(), &index.to_string())
    }

    /// Appends a step, with the request ids by which it later recognizes its parts.
    pub fn push_step(&mut self, group: &GroupName, mut step: ChangeStep) {
        let id = self.step_id(group, self.steps.len());
        if matches!(step.kind, ChangeStepKind::Remove | ChangeStepKind::Return) {
            // Not all of them can join a batch, so each has an id of its own.
            let plugins = step.plugins.iter();
            let ids = plugins.map(|plugin| derive_request_id(&id, group.as_str(), plugin));
            step.request_ids.extend(ids);
        }
        step.request_ids.insert(id);
        self.steps.push(step);
    }

    /// The steps that the command asked for.
    pub fn own_steps(&self) -> &[ChangeStep] {
        let count = self.steps.partition_point(|step| step.takes_back.is_none());
        &self.steps[..count]
    }

    /// The steps that take [`Self::own_steps`] back after a failure.
    pub fn way_back(&self) -> &[ChangeStep] {
        &self.steps[self.own_steps().len()..]
    }

    /// Whether it only records that an agent restored configurations which others had edited.
    pub fn is_automatic_repair(&self) -> bool {
        matches!(&self.steps[..], [step] if step.kind == ChangeStepKind::Repair)
    }

    pub fn is_automatic_undo(&self) -> bool {
        self.kind == ChangeKind::Undo && self.author == CONTROL_PLANE
    }

    /// Whether it is an undo that names change `number`, or returns to a state before it.
    pub fn is_undo_of(&self, number: u32) -> bool {
        let is_skipped = |target| target < number && number < self.number;
        self.undoes == Some(number) || self.returns_to.is_some_and(is_skipped)
    }

    /// The step that the leader has to start next; `None` if the change has stopped or has no more.
    pub fn next_step(&self) -> Option<&ChangeStep> {
        let step = self.steps.get(self.started);
        step.filter(|step| self.requests.is_some() || step.takes_back.is_some())
    }

    /// The releases of the steps that may still start.
    pub fn pending_releases(&self) -> impl Iterator<Item = Digest> {
        let first_pending = if self.next_step().is_some() {
            self.started
        } else {
            self.steps.len()
        };
        self.steps
            .iter()
            .skip(first_pending)
            .flat_map(|step| step.releases.iter().copied())
    }

    pub fn operations(&self) -> impl Iterator<Item = &OperationId> {
        self.steps.iter().flat_map(|step| &step.operations)
    }

    /// Its revisions of configurations, including automatic undos.
    pub fn revisions(&self) -> impl Iterator<Item = u32> {
        self.own_steps()
            .iter()
            .flat_map(|step| [step.revision, step.rollback])
            .flatten()
    }

    pub fn list_plugins(&self) -> BTreeSet<String> {
        let plugins = self.steps.iter().flat_map(|step| &step.plugins);
        plugins.cloned().collect()
    }

    pub fn touches(&self, plugin: &str) -> bool {
        self.steps.iter().any(|step| step.plugins.contains(plugin))
    }

    pub fn count_parts(&self) -> usize {
        self.operations().count() + self.revisions().count()
    }
}

impl ChangeStep {
    pub fn writes_configs(&self) -> bool {
        matches!(
            self.kind,
            ChangeStepKind::Configure | ChangeStepKind::Revert
        )
    }

    pub fn new(kind: ChangeStepKind) -> Self {
        Self {
            kind,
            task: String::new(),
            plugins: BTreeSet::new(),
            releases: BTreeSet::new(),
            reverts: None,
            request_ids: BTreeSet::new(),
            operations: Vec::new(),
            revision: None,
            rollback: None,
            takes_back: None,
            is_skipped: false,
        }
    }

    /// A step whose task is to `verb` the `plugins`.
    pub fn of_plugins(kind: ChangeStepKind, verb: &str, plugins: BTreeSet<String>) -> Self {
        Self {
            task: format!("{verb} {}", join_names(&Vec::from_iter(&plugins))),
            plugins,
            ..Self::new(kind)
        }
    }

    /// A step that takes back the edits of `plugins` in revision `reverts`, or in several.
    pub fn of_revert(reverts: Option<u32>, plugins: BTreeSet<String>) -> Self {
        let verb = "restore the former configurations of";
        Self {
            reverts,
            ..Self::of_plugins(ChangeStepKind::Revert, verb, plugins)
        }
    }

    pub fn has_parts(&self) -> bool {
        !self.operations.is_empty() || self.revision.is_some()
    }
}
