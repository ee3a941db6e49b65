//! Composes the status of one plugin: what Kong has loaded, which files the node has, and why the
//! agent has failed or waits.
//!
//! The leader moves an operation forward on this status, so doubt always counts against progress. A
//! release counts as loaded only once it is proven: the agent has checked that Kong runs it. A
//! plugin counts as removed only once Kong cannot load it any more.
//!
//! `spec` is the plugin's desired state. Its grant identifies the leader's request, and
//! `attempts` has the outcomes of the agent's tries for each grant. `spec.staged` has the releases
//! whose files the node needs, and the status has those on its disk.

mod waiting;

use std::collections::BTreeSet;

use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{
    Failure, KongState, NodeSpec, PluginSpec, PluginStatus, ReleaseRef, Stage, StepWord,
};

use crate::attempts::Attempts;
use crate::reconcile::{self, NodeObservation, PluginOnNode};

/// The inputs for the status of one plugin.
pub(super) struct PluginReport<'a> {
    pub plugin: &'a PluginName,
    pub spec: &'a PluginSpec,
    pub observed: &'a NodeObservation,
    pub attempts: &'a Attempts,
}

impl PluginReport<'_> {
    /// `current_step` is set while the agent works on this plugin.
    pub(super) fn compose(
        &self,
        node_spec: &NodeSpec,
        current_step: Option<StepWord>,
    ) -> PluginStatus {
        let mut status = self.compose_observed();
        let has_operation = !self.spec.operation.is_empty();
        if let Some(step) = current_step {
            self.show_current_step(step, &mut status);
        } else if self.on_node().is_foreign() {
            self.show_listed_by_others(&mut status);
        } else if !has_operation && self.on_node().is_held_after_restore() {
            self.show_held_after_restore(&mut status);
        } else if status.failure.is_none() {
            let too_many_old_workers =
                reconcile::old_workers::find_obstacle(self.plugin, node_spec, self.observed);
            status.waiting = too_many_old_workers.or(status.waiting);
        }
        status
    }

    fn on_node(&self) -> PluginOnNode<'_> {
        PluginOnNode::new(self.plugin, self.spec, self.observed)
    }

    fn show_current_step(&self, step: StepWord, status: &mut PluginStatus) {
        status.word = step;
        status.waiting = match step {
            // This try is already verifying its reload, so it has passed any obstacle.
            StepWord::Proving => None,
            // Keep showing why earlier tries had to wait. The pauses between tries are short, so
            // users would hardly see the reason otherwise.
            _ => self
                .attempts
                .repeated_wait(self.plugin, self.spec.grant)
                .cloned(),
        };
    }

    /// Fails a plugin that is in Kong's `plugins`, though kctl has neither added nor adopted it.
    fn show_listed_by_others(&self, status: &mut PluginStatus) {
        status.word = StepWord::Failed;
        // If kctl was to take the plugin over and the test for that has failed, keep that failure.
        let has_failed_preflight = status.failure.is_some() && self.spec.preflight.is_some();
        if !has_failed_preflight {
            let plugin = self.plugin;
            let message = format!("{plugin} is in this node's `plugins`, but kctl did not add it");
            status.failure = Some(Failure::new(Code::PLUGIN_NOT_OURS, message));
        }
    }

    /// The cluster was restored from a backup that differs from this node. The agent leaves the
    /// plugin alone until a person decides which is right.
    fn show_held_after_restore(&self, status: &mut PluginStatus) {
        let plugin = self.plugin;
        let own = name_version(self.observed.proven.listed.get(plugin));
        let restored = name_version(self.spec.enabled.as_ref());
        let difference = if own == restored {
            format!("this node has other files of {own} than the backup")
        } else {
            format!("this node has {own}, and the backup has {restored}")
        };
        let message = format!("{difference}; kctl changes nothing until you decide");
        let failure = Failure::new(Code::HELD_AFTER_RESTORE, message);
        status.waiting = Some(failure.with_plugins([plugin.as_str()]));
        status.word = StepWord::Held;
    }

    /// The status according to the observation and the past attempts alone.
    fn compose_observed(&self) -> PluginStatus {
        let Self {
            plugin,
            spec,
            observed,
            attempts,
        } = *self;
        let on_disk = self.releases_on_disk();
        let stage = self.stage(&on_disk);
        let preflighted = self.preflighted_release();

        PluginStatus {
            grant: spec.grant,
            stage,
            loaded: self.loaded_release().cloned(),
            preflighted: preflighted.cloned(),
            preflight_check: preflighted
                .and_then(|release| attempts.passed_check(plugin, spec.grant, release))
                .unwrap_or_default(),
            rehearsal: attempts
                .rehearsal(plugin, spec.grant)
                .cloned()
                .map(Box::new),
            word: self.choose_word(stage),
            failure: self.failure().cloned(),
            waiting: self.find_reason_to_wait(&on_disk),
            staged: on_disk,
            old_workers: observed.kong.facts.old_workers,
        }
    }

    fn stage(&self, on_disk: &BTreeSet<ReleaseRef>) -> Stage {
        if self.proven_release().is_some() {
            Stage::Enabled
        } else if !on_disk.is_empty() || self.may_be_loaded() {
            // This includes a plugin that is loaded, but not by this agent.
            Stage::Installed
        } else {
            Stage::Absent
        }
    }

    /// The release to report as loaded.
    fn loaded_release(&self) -> Option<&ReleaseRef> {
        if let Some(proven) = self.proven_release() {
            return Some(proven);
        }
        // The leader takes `loaded: None` for a finished removal. So while Kong may still run the
        // plugin, name a release even though none is proven.
        let is_removal_unconfirmed = self.spec.enabled.is_none() && self.may_be_loaded();
        if is_removal_unconfirmed {
            // Any release keeps the removal open, so take the first. The spec has at least one
            // until the files are to be deleted. After that, the leader waits for `Stage::Absent`.
            return self.spec.staged.first();
        }
        None
    }

    /// The release that the spec asks to test in a temporary Kong, once it has passed.
    fn preflighted_release(&self) -> Option<&ReleaseRef> {
        let release = self.spec.preflight.as_ref()?;
        let level = reconcile::preflight_level(self.spec);
        let has_passed =
            self.attempts
                .has_passed_under_grant(self.plugin, self.spec.grant, release, level);
        has_passed.then_some(release)
    }

    fn failure(&self) -> Option<&Failure> {
        self.attempts.failure(self.plugin, self.spec.grant)
    }

    fn is_kong_running(&self) -> bool {
        self.observed.kong.facts.state == KongState::Running
    }

    /// Whether a running Kong has the plugin loaded, or may load it at any moment.
    fn may_be_loaded(&self) -> bool {
        let is_loaded = self.observed.kong.has_loaded(self.plugin.as_str());
        // Until a removal is complete, any reload may load the plugin again.
        self.is_kong_running() && (is_loaded || self.is_removal_incomplete())
    }

    /// Whether the spec enables no release, but kctl's own changes may still let Kong load one.
    fn is_removal_incomplete(&self) -> bool {
        if self.spec.enabled.is_some() {
            return false;
        }
        let is_listed_by_others = self.on_node().is_foreign();
        let is_left_by_kctl = !is_listed_by_others && !self.on_node().is_gone();
        // After a failed reload, the agent restores the former list, which may have the plugin.
        let may_be_listed_again = self.observed.rollback_due;
        is_left_by_kctl || may_be_listed_again
    }

    /// The last proven release. It counts as loaded until Kong itself reports something else.
    fn proven_release(&self) -> Option<&ReleaseRef> {
        let observed = self.observed;
        let release = observed.proven.listed.get(self.plugin)?;
        // `observed.proven` also lists a release that was put into kong.conf while Kong was down.
        let awaits_kong_start =
            self.spec.enabled.is_some() && observed.next_start.awaits(self.plugin);
        if self.is_certainly_unloaded() || awaits_kong_start {
            None
        } else {
            Some(release)
        }
    }

    /// Whether a running Kong lists its plugins without this one, and no removal is half done.
    fn is_certainly_unloaded(&self) -> bool {
        self.is_kong_running() && self.observed.kong.loaded.is_some() && !self.may_be_loaded()
    }

    /// Whether Kong runs what the spec enables: that release, or none.
    fn runs_as_specified(&self) -> bool {
        match (self.proven_release(), &self.spec.enabled) {
            (Some(proven), Some(enabled)) => proven.is_same_as(enabled),
            (None, None) => true,
            _ => false,
        }
    }

    /// The releases whose files are on the node. The agent stores them by placement: a digest
    /// with the method that installed it.
    fn releases_on_disk(&self) -> BTreeSet<ReleaseRef> {
        let Some(stored) = self.observed.stored.get(self.plugin) else {
            return BTreeSet::new();
        };
        let known_releases = self
            .spec
            .staged
            .iter()
            .chain(&self.spec.enabled)
            .chain(self.observed.proven.listed.get(self.plugin));
        let mut on_disk: BTreeSet<ReleaseRef> = known_releases
            .filter(|release| stored.contains(&release.placement()))
            .cloned()
            .collect();

        // The disk has only digests, so any other release is reported without its version.
        for placement in stored {
            let mut reported = on_disk.iter().map(ReleaseRef::placement);
            if !reported.any(|other| other == *placement) {
                let unknown_version = "";
                let release = ReleaseRef::new(unknown_version, placement.digest);
                on_disk.insert(release.with_method(placement.method.clone()));
            }
        }
        on_disk
    }

    /// Chooses the word that users see for the plugin on this node.
    fn choose_word(&self, stage: Stage) -> StepWord {
        if self.failure().is_some() {
            return StepWord::Failed;
        }
        match stage {
            Stage::Enabled if self.runs_as_specified() => {
                let has_drifted = self.observed.damaged.contains_key(self.plugin)
                    || self.on_node().is_dropped_from_conf();
                if has_drifted {
                    StepWord::Drifted
                } else {
                    StepWord::Healthy
                }
            }
            Stage::Absent if self.spec.staged.is_empty() => StepWord::Absent,
            // The spec enables no release, and Kong has none proven.
            Stage::Installed if self.runs_as_specified() => StepWord::Staged,
            _ => StepWord::Pending,
        }
    }
}

fn name_version(release: Option<&ReleaseRef>) -> &str {
    release.map_or("no release", |release| &release.version)
}
