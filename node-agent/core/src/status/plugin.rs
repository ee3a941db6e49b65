//! Composes the status of one plugin: what Kong has loaded, which files the node has, and why the
//! agent has failed or waits.
//!
//! The leader moves an operation forward on this status, so doubt always counts against progress. A
//! release counts as loaded only once it is *proven*: the agent has checked that Kong runs it. A
//! plugin counts as removed only once Kong cannot load it any more. An *arranged* release was put
//! into kong.conf while Kong was down, and has not run yet. A release is *staged* if its files are
//! on the node.
//!
//! `spec` is the plugin's desired state. Its *grant* identifies the leader's request, and
//! `attempts` has the outcomes of the agent's tries for each grant.

use std::collections::BTreeSet;

use kctl_shared::codes::Code;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{
    Failure, KongState, NodeSpec, PluginSpec, PluginStatus, ReleaseRef, Stage, StepWord,
};

use crate::attempts::Attempts;
use crate::reconcile::{self, NodeObservation};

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
        let Self {
            plugin,
            spec,
            observed,
            attempts,
        } = *self;
        let mut status = self.compose_observed();

        if let Some(step) = current_step {
            status.word = step;
            // Keep showing why earlier tries had to wait. The pauses between tries are short, so
            // users would hardly see the reason otherwise. A try that has come as far as verifying
            // the reload (`Proving`) has passed the obstacle.
            status.waiting = match step {
                StepWord::Proving => None,
                _ => attempts.repeated_wait(plugin, spec.grant).cloned(),
            };
        } else if reconcile::is_foreign(plugin, spec, observed) {
            // Others have listed the plugin. If kctl was to take it over and the preflight for that
            // has failed, keep that failure.
            let has_failed_preflight = status.failure.is_some() && spec.preflight.is_some();
            if !has_failed_preflight {
                let message =
                    format!("{plugin} is in this node's `plugins`, but kctl did not add it");
                status.failure = Some(Failure::new(Code::PLUGIN_NOT_OURS, message));
            }
            status.word = StepWord::Failed;
        } else if spec.operation.is_empty() && reconcile::is_held(plugin, spec, observed) {
            // The control plane was restored from a backup, and no operation changes the plugin.
            let message = format!(
                "{plugin} on this node differs from the restored control plane; kctl changes \
                 nothing until you decide which one is right"
            );
            status.waiting = Some(Failure::new(Code::HELD_AFTER_RESTORE, message));
            status.word = StepWord::Held;
        } else if status.failure.is_none() {
            let too_many_old_workers =
                reconcile::old_workers::find_obstacle(plugin, node_spec, observed);
            status.waiting = too_many_old_workers.or(status.waiting);
        }
        status
    }

    /// The status according to the observation and the past attempts alone.
    fn compose_observed(&self) -> PluginStatus {
        let Self {
            plugin,
            spec,
            observed,
            attempts,
        } = *self;
        let proven = self.proven_release();
        let staged = self.staged_releases();
        let may_be_running = self.is_kong_running() && self.may_be_loaded();

        let stage = if proven.is_some() {
            Stage::Enabled
        } else if !staged.is_empty() || may_be_running {
            // This includes a plugin that is loaded, but not by this agent.
            Stage::Installed
        } else {
            Stage::Absent
        };
        // The leader takes `loaded: None` for a finished removal. So while Kong may still run the
        // plugin, name a release even though none is proven.
        let is_removal_unconfirmed = spec.enabled.is_none() && may_be_running;
        let loaded = if proven.is_none() && is_removal_unconfirmed {
            spec.staged.first()
        } else {
            proven
        };
        let preflighted = spec.preflight.as_ref().filter(|release| {
            attempts.has_passed_under_grant(
                plugin,
                spec.grant,
                release,
                reconcile::preflight_level(spec),
            )
        });

        PluginStatus {
            grant: spec.grant,
            stage,
            loaded: loaded.cloned(),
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
            waiting: self
                .find_wait_for_start()
                .or_else(|| self.find_kept_release())
                .or_else(|| self.find_wait(&staged)),
            staged,
            old_workers: observed.kong.facts.old_workers,
        }
    }

    fn failure(&self) -> Option<&Failure> {
        self.attempts.failure(self.plugin, self.spec.grant)
    }

    fn is_kong_running(&self) -> bool {
        self.observed.kong.facts.state == KongState::Running
    }

    /// Whether Kong reports the plugin as loaded, or its removal is incomplete. Until the removal
    /// is complete, a reload may load the plugin at any moment.
    fn may_be_loaded(&self) -> bool {
        let observed = self.observed;
        let is_removal_incomplete = self.spec.enabled.is_none()
            && (observed.rollback_due || !reconcile::is_gone(self.plugin, self.spec, observed));
        let loaded = observed.kong.loaded.as_ref();
        is_removal_incomplete
            || loaded.is_some_and(|loaded| loaded.contains_key(self.plugin.as_str()))
    }

    /// The last proven release. It counts as loaded until Kong itself reports something else.
    fn proven_release(&self) -> Option<&ReleaseRef> {
        let observed = self.observed;
        let release = observed.proven.listed.get(self.plugin)?;
        let kong_reports_plugins = self.is_kong_running() && observed.kong.loaded.is_some();
        let is_missing_in_kong = kong_reports_plugins && !self.may_be_loaded();
        // `observed.proven` also lists arranged releases, which Kong has not run yet.
        let is_only_arranged =
            self.spec.enabled.is_some() && observed.next_start.awaits(self.plugin);
        if is_missing_in_kong || is_only_arranged {
            None
        } else {
            Some(release)
        }
    }

    /// Whether Kong runs what the spec enables: that release, or none.
    fn runs_wanted_release(&self) -> bool {
        match (self.proven_release(), &self.spec.enabled) {
            (Some(proven), Some(enabled)) => proven.is_same_as(enabled),
            (None, None) => true,
            _ => false,
        }
    }

    /// The releases whose files are on the node.
    fn staged_releases(&self) -> BTreeSet<ReleaseRef> {
        let Some(stored) = self.observed.stored.get(self.plugin) else {
            return BTreeSet::new();
        };
        let known_releases = self
            .spec
            .staged
            .iter()
            .chain(&self.spec.enabled)
            .chain(self.observed.proven.listed.get(self.plugin));
        let mut staged: BTreeSet<ReleaseRef> = known_releases
            .filter(|release| stored.contains(&release.placement()))
            .cloned()
            .collect();

        // The disk has only digests, so any other release is reported without its version.
        for placement in stored {
            if staged
                .iter()
                .all(|release| release.placement() != *placement)
            {
                let unknown_version = "";
                staged.insert(
                    ReleaseRef::new(unknown_version, placement.digest)
                        .with_method(placement.method.clone()),
                );
            }
        }
        staged
    }

    fn is_dropped_from_conf(&self) -> bool {
        reconcile::dropped_from_conf(self.observed).any(|plugin| plugin == self.plugin)
    }

    /// Chooses the word that users see for the plugin on this node.
    fn choose_word(&self, stage: Stage) -> StepWord {
        if self.failure().is_some() {
            return StepWord::Failed;
        }
        match stage {
            Stage::Enabled if self.runs_wanted_release() => {
                let has_drifted =
                    self.observed.damaged.contains_key(self.plugin) || self.is_dropped_from_conf();
                if has_drifted {
                    StepWord::Drifted
                } else {
                    StepWord::Healthy
                }
            }
            Stage::Absent if self.spec.staged.is_empty() => StepWord::Absent,
            // The spec enables no release, and Kong has none proven.
            Stage::Installed if self.runs_wanted_release() => StepWord::Staged,
            _ => StepWord::Pending,
        }
    }

    /// Finds why the work on the plugin does not go on.
    fn find_wait(&self, staged: &BTreeSet<ReleaseRef>) -> Option<Failure> {
        if self.is_done(staged) {
            return None;
        }
        let last_wait = self.attempts.waiting(self.plugin, self.spec.grant).cloned();
        // Kong's state is a reason to wait only while the agent still has to change Kong.
        if self.runs_wanted_release() || self.failure().is_some() {
            return last_wait;
        }

        match self.observed.kong.facts.state {
            KongState::Down => {
                last_wait.or_else(|| Some(Failure::new(Code::KONG_DOWN, "Kong is not running")))
            }
            KongState::Stopped => Some(Failure::new(
                Code::KONG_STOPPED,
                "Kong's master process is stopped",
            )),
            KongState::Running | KongState::Unknown => last_wait,
        }
    }

    /// Whether nothing is left to do, so that an earlier reason to wait is out of date.
    fn is_done(&self, staged: &BTreeSet<ReleaseRef>) -> bool {
        let is_repair_waiting = self.is_kong_running()
            && self
                .attempts
                .repeated_wait(self.plugin, self.spec.grant)
                .is_some()
            && reconcile::needs_repair(self.plugin, self.spec, self.observed);
        let wanted_files = self.spec.staged.iter().map(ReleaseRef::placement);
        let has_wanted_files = staged.iter().map(ReleaseRef::placement).eq(wanted_files);
        self.runs_wanted_release()
            && has_wanted_files
            && !self.observed.rollback_due
            && !is_repair_waiting
    }

    /// Reports `AWAITS_START` if the wanted release is arranged, and Kong only has to start.
    fn find_wait_for_start(&self) -> Option<Failure> {
        let release = self.observed.proven.listed.get(self.plugin)?;
        let enabled = self.spec.enabled.as_ref()?;
        let is_down = self.observed.kong.facts.state == KongState::Down;
        let is_in_place = release.is_same_as(enabled)
            && self.observed.next_start.awaits(self.plugin)
            && !self.is_dropped_from_conf();
        if !is_down || !is_in_place {
            return None;
        }
        let version = &release.version;
        let message = format!("Kong is not running; {version} is in place for its next start");
        Some(Failure::new(Code::AWAITS_START, message))
    }

    /// Reports `FIX_KEPT` if the node keeps an arranged release, because the wanted one has failed.
    fn find_kept_release(&self) -> Option<Failure> {
        let release = self.observed.proven.listed.get(self.plugin)?;
        let enabled = self.spec.enabled.as_ref()?;
        let has_change_failed = !release.is_same_as(enabled) && self.failure().is_some();
        let was_arranged =
            self.observed.next_start.last_arranged(self.plugin) == Some(release.digest);
        if !has_change_failed || !was_arranged {
            return None;
        }
        let version = &release.version;
        let message = format!(
            "the node keeps {version}, because {} does not load there",
            enabled.version
        );
        Some(Failure::new(Code::FIX_KEPT, message))
    }
}
