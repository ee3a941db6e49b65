//! Builds the views that people see from the replicated state, the leader's inventory and the plan's report.

mod audit;
mod data_planes;
mod errors;
mod failed_starts;
mod history;
mod in_use;
mod interventions;
mod maintenance;
mod releases;
mod traffic;
mod warnings;

use std::cmp::Reverse;
use std::sync::Arc;

use kctl_shared::attention;
use kctl_shared::codes::Code;
use kctl_shared::digest::{Digest, FileEntry};
use kctl_shared::level::Level;
use kctl_shared::name::{NodeId, PluginName};
use kctl_shared::node_state::NodeState;
use kctl_shared::operation::NodeResult;
use kctl_shared::proto::v1;
use kctl_shared::spec::{Failure, FoundPlugin, PluginStatus, Stage, StepWord};
use kctl_shared::time::Timestamp;

use crate::desired::node_spec;
use crate::rollout::fleet::{Fleet, LOST_MS, Liveness, RejectedAgent};
use crate::rollout::traffic::summary;
use crate::rollout::{WaitingOn, WaitingReport, clones};
use crate::state::model::{ClusterState, Plugin, RockOrigin, Target};
use crate::state::operation::{
    NodeStep, Operation, OperationKind, Step, StepKind, StepPhase, Verdict,
};

/// The data that views are built from.
#[derive(Clone, Copy, Debug)]
pub struct ViewSources<'a> {
    pub state: &'a ClusterState,
    pub fleet: &'a Fleet,
    pub report: &'a WaitingReport,
    pub now: Timestamp,
}

impl ViewSources<'_> {
    pub fn status(&self, cluster: v1::ClusterView) -> v1::StatusView {
        let mut operations: Vec<_> = self
            .state
            .live_operations()
            .map(|o| self.operation(o))
            .collect();
        operations.sort_by_key(|o| o.created_at.map(|t| (t.seconds, t.nanos)));
        let used = in_use::by_database(self);
        let mut lost = data_planes::lost(self);
        let node = |id: &NodeId| {
            let mut view = self.node(id);
            view.conditions.extend(
                self.fleet
                    .status(id)
                    .and_then(|status| in_use::missing(&used, status)),
            );
            view.conditions.extend(lost.remove(id).unwrap_or_default());
            view
        };
        let nodes = self.node_ids().iter().map(node).collect();
        let view = v1::StatusView {
            cluster: Some(cluster),
            nodes,
            plugins: self.plugins(),
            operations,
            groups: self.groups(),
            attention: Vec::new(),
        };
        v1::StatusView {
            attention: attention::list(&view),
            ..view
        }
    }

    /// Registered nodes, and nodes whose agents are being rejected.
    pub fn node_ids(&self) -> std::collections::BTreeSet<NodeId> {
        let asking = self
            .fleet
            .refused
            .iter()
            .filter(|(_, r)| self.asks(r))
            .map(|(id, _)| id);
        self.state.nodes.keys().chain(asking).cloned().collect()
    }

    /// Whether a rejected agent still tries to connect, which it does every few seconds.
    fn asks(&self, refused: &RejectedAgent) -> bool {
        self.now.since(refused.since) < LOST_MS
    }

    pub fn plugins(&self) -> Vec<v1::PluginView> {
        let groups = self.state.groups.iter();
        groups
            .flat_map(|(g, r)| r.plugins.iter().map(move |(n, p)| self.plugin(g, n, p)))
            .collect()
    }

    pub fn plugin(
        &self,
        group: &kctl_shared::name::GroupName,
        name: &PluginName,
        plugin: &Plugin,
    ) -> v1::PluginView {
        let operation = plugin
            .operation
            .as_ref()
            .and_then(|id| self.state.operations.get(id));
        let installed = plugin.installed().or(operation.map(Operation::subject));
        let digest = installed.map(|i| i.release);
        let release = digest.and_then(|d| self.state.releases.get(&d));

        let targets = || {
            self.state
                .staying_in(group)
                .filter(|(id, _)| plugin.target.includes(id))
        };
        let running = |digest: Option<Digest>| {
            let statuses =
                targets().filter_map(|(node, _)| self.fleet.status(node)?.plugins.get(name));
            statuses
                .filter(|s| {
                    s.stage == Stage::Enabled && s.loaded.as_ref().map(|l| l.digest) == digest
                })
                .count() as u32
        };
        let enabled = running(digest);
        let total = targets().count() as u32;

        let upgrade =
            operation.filter(|o| o.kind == OperationKind::Upgrade && o.previous != Some(o.release));
        let releases = upgrade.into_iter().flat_map(|o| {
            [
                (&o.version, Some(o.release)),
                (&o.previous_version, o.previous),
            ]
        });
        let upgrade = releases.filter_map(|(version, digest)| {
            Some(v1::ReleaseNodes {
                version: version.clone(),
                digest: digest?.to_string(),
                nodes: running(digest),
            })
        });
        let upgrade: Vec<_> = upgrade.collect();
        let loaded = enabled.max(upgrade.iter().map(|release| release.nodes).sum());

        let references = operation.map_or(0, |o| o.entities.len() as u32);
        v1::PluginView {
            name: name.to_string(),
            version: release.map(|r| r.version.clone()).unwrap_or_default(),
            digest: digest.map(|d| d.to_string()).unwrap_or_default(),
            group: group.to_string(),
            stage: if total > 0 && loaded == total {
                Stage::Enabled
            } else {
                Stage::Installed
            }
            .into(),
            nodes_enabled: enabled,
            nodes_total: total,
            upgrade,
            operation: plugin.operation.clone().unwrap_or_default().into(),
            files: release.map_or_else(Vec::new, |r| r.files.iter().map(file).collect()),
            modules: release.map_or_else(Vec::new, |r| r.extras.iter().map(file).collect()),
            installed_at: plugin.release.map(|_| plugin.installed_at.to_proto()),
            references,
            method: installed
                .map(|i| i.method.name().into())
                .unwrap_or_default(),
            place: installed
                .map(|i| i.method.place().into())
                .unwrap_or_default(),
            nginx: release.map_or_else(Vec::new, |r| {
                r.nginx.iter().map(ToString::to_string).collect()
            }),
            set_nginx: installed.is_some_and(|i| i.set_nginx),
            pinned: plugin.pinned.clone().unwrap_or_default(),
            origin: release.and_then(|r| r.origin.as_deref()).map(rock_origin),
            libraries: release
                .map_or_else(Vec::new, |r| r.libraries.iter().map(rock_origin).collect()),
            target_nodes: match &plugin.target {
                Target::AllNodes => Vec::new(),
                Target::Nodes(nodes) => nodes.iter().map(ToString::to_string).collect(),
            },
        }
    }

    pub fn node(&self, id: &NodeId) -> v1::NodeView {
        let liveness = self.fleet.liveness(id, self.now);
        let group = self
            .state
            .nodes
            .get(id)
            .map(|n| n.group.to_string())
            .unwrap_or_default();
        let mut view = v1::NodeView {
            id: id.to_string(),
            group,
            state: NodeState::from(liveness).into(),
            ..Default::default()
        };

        if let Some(refused) = self.fleet.refused.get(id).filter(|r| self.asks(r)) {
            view.state = maintenance::refused(refused.why).into();
            view.group = refused.group.to_string();
            view.conditions = vec![maintenance::why_refused(id, refused)];
            return view;
        }

        // For a live node this changes all the time and tells nothing.
        if !matches!(liveness, Liveness::Live | Liveness::Unknown) {
            view.last_seen = Some(self.fleet.seen(id).to_proto());
        }
        if let Some(node) = self.state.nodes.get(id) {
            view.ephemeral = node.ephemeral.is_some();
            maintenance::of(id, node, self.fleet, liveness, &mut view);
            view.conditions
                .extend(maintenance::left_over(self.state, id, self.fleet));
        }
        if self.fleet.is_cloned(id, self.now) {
            view.conditions.push(v1::Condition {
                code: clones::CODE.into(),
                message: clones::message(id),
            });
        }

        let Some(report) = self.fleet.reports.get(id) else {
            return view;
        };
        let status = &report.status;
        view.agent_version = report.build.version.to_string();
        if let Some(certificate) = &report.certificate {
            view.certificate_expires_at = Some(certificate.validity.until.to_proto());
            view.conditions
                .extend(certificate.condition("its certificate", self.now));
        }

        view.kong_version = report.kong_version().into();
        view.kong_state = status.kong.state.into();
        view.ready = status.kong.ready;
        view.has_admin_api = status.kong.has_admin_api;
        view.observed_generation = status.observed_generation;
        view.old_workers = status.kong.old_workers;
        view.drained = status.drained;
        view.reloads = status.kong.reloads;

        let told = status.conditions.iter();
        let told = told.map(|c| v1::Condition {
            code: c.code.to_string(),
            message: c.message.clone(),
        });
        view.conditions.extend(told);
        view.found = self.found(id).map(found).collect();
        view.plugins = status
            .plugins
            .iter()
            .map(|(n, p)| node_plugin(n, p, liveness))
            .collect();
        if let Some(node) = self.state.nodes.get(id) {
            self.add_errors(id, &node.group, status, &mut view);
            self.add_harm(id, &node.group, &mut view);
        }
        view
    }

    /// With the fields that are too large for a list of all nodes.
    pub fn node_in_detail(&self, id: &NodeId, with_modules: bool) -> v1::NodeView {
        let mut view = self.node(id);
        if let Some(report) = self.fleet.reports.get(id) {
            if let Some(shipped) = &report.shipped {
                view.kong_rocks.clone_from(&shipped.rocks);
                view.kong_modules
                    .extend(shipped.modules.iter().filter(|_| with_modules).cloned());
            }
            view.plugins_setting.clone_from(&report.status.kong.plugins);
            view.plugins_origin
                .clone_from(&report.status.kong.plugins_origin);
            let newest = node_spec(self.state, id).at_level(report.level().unwrap_or(Level::TWO));
            view.has_newest_spec = report.status.spec_hash == newest.hash();
        }
        view
    }

    /// Plugins on the node that the cluster does not manage. A report may be older than the install or the adoption of a
    /// plugin, so for those of the node's spec only the agent's explicit refusal counts.
    pub fn found(&self, id: &NodeId) -> impl Iterator<Item = &FoundPlugin> {
        let status = self.fleet.status(id);
        status
            .into_iter()
            .flat_map(|status| &status.found)
            .filter(move |found| {
                let plugin = self
                    .state
                    .nodes
                    .get(id)
                    .and_then(|node| self.state.plugin(&node.group, &found.plugin));
                let is_installed = plugin
                    .is_some_and(|plugin| plugin.release.is_some() && plugin.target.includes(id));
                let failure =
                    status.and_then(|status| status.plugins.get(&found.plugin)?.failure.as_ref());
                !is_installed
                    || failure.is_some_and(|failure| failure.code == Code::PLUGIN_NOT_OURS)
            })
    }

    /// All operations, running or ended, newest first.
    pub fn newest_operations(&self) -> impl Iterator<Item = &Operation> {
        let mut all: Vec<_> = self.state.operations.values().collect();
        all.sort_by_key(|o| Reverse((o.created_at, &o.id)));
        all.into_iter()
    }

    pub fn operation(&self, operation: &Operation) -> v1::OperationView {
        self.operation_with(operation, |step| {
            self.step(operation, step, step.nodes.iter())
        })
    }

    /// An operation whose steps name no node but `only`. It is small however many nodes there are.
    pub fn operation_outline(
        &self,
        operation: &Operation,
        only: Option<&NodeId>,
    ) -> v1::OperationView {
        self.operation_with(operation, |step| {
            self.step(
                operation,
                step,
                only.and_then(|id| step.nodes.get_key_value(id)).into_iter(),
            )
        })
    }

    fn operation_with(
        &self,
        operation: &Operation,
        step: impl Fn(&Step) -> v1::StepView,
    ) -> v1::OperationView {
        let waiting = self.report.get(&operation.id);
        let (old_traffic, new_traffic) = self.traffic(operation).unzip();
        v1::OperationView {
            id: operation.id.to_string(),
            kind: operation.kind.into(),
            plugins: vec![operation.plugin.to_string()],
            group: operation.group.to_string(),
            phase: operation.phase.into(),
            created_at: Some(operation.created_at.to_proto()),
            finished_at: operation.finished_at.map(Timestamp::to_proto),
            error: operation.error.as_ref().map(error),
            waiting_on: waiting.into_iter().flatten().map(waiting_on).collect(),
            steps: operation.steps.iter().map(step).collect(),
            version: operation.version.clone(),
            previous_version: operation.previous_version.clone(),
            reason: operation.reason.clone(),
            digest: operation.release.to_string(),
            method: operation.method.name().into(),
            place: operation.method.place().into(),
            set_nginx: operation.set_nginx,
            partial: operation.is_partial(),
            excused: interventions::excused(operation),
            notes: interventions::notes(operation),
            policy: Some(interventions::policy(&operation.policy)),
            refused: interventions::refused(operation),
            undo_to: operation.undo_to.unwrap_or_default(),
            batch: operation.batch.clone().unwrap_or_default(),
            departed: operation
                .churn
                .iter()
                .flat_map(|c| &c.departed)
                .map(ToString::to_string)
                .collect(),
            absent: operation
                .churn
                .iter()
                .flat_map(|c| &c.absent)
                .map(ToString::to_string)
                .collect(),
            checked: summary::of(operation).into(),
            old_traffic,
            new_traffic,
        }
    }

    fn step<'n>(
        &self,
        operation: &Operation,
        step: &Step,
        nodes: impl Iterator<Item = (&'n NodeId, &'n Arc<NodeStep>)>,
    ) -> v1::StepView {
        v1::StepView {
            name: step.kind.into(),
            wave: step.wave,
            phase: step.phase.into(),
            started_at: step.started_at.map(Timestamp::to_proto),
            finished_at: step.finished_at.map(Timestamp::to_proto),
            nodes: nodes
                .map(|(id, n)| self.node_step(operation, step, id, n))
                .collect(),
            summary: step.summary.clone(),
            forgotten: u32::try_from(step.forgotten).unwrap_or(u32::MAX),
        }
    }

    fn node_step(
        &self,
        operation: &Operation,
        step: &Step,
        id: &NodeId,
        node: &NodeStep,
    ) -> v1::NodeStepView {
        let mut view = v1::NodeStepView {
            node: id.to_string(),
            started_at: node.started_at.map(Timestamp::to_proto),
            finished_at: node.finished_at.map(Timestamp::to_proto),
            ..Default::default()
        };

        view.status = match (&node.verdict, node.grant) {
            (Some(Verdict::Verified), _) => NodeResult::Verified.into(),
            (Some(Verdict::Failed(f)), _) => {
                view.code = f.code.to_string();
                view.message = f.message.clone();
                NodeResult::Failed.into()
            }
            (Some(Verdict::Excused), _) => {
                if step.kind.reloads() && !operation.interventions.excused.contains_key(id) {
                    (view.code, view.message) = interventions::deferred(operation, step.kind);
                }
                NodeResult::Excused.into()
            }
            (None, Some(grant)) if step.phase == StepPhase::Running => {
                if self.fleet.liveness(id, self.now) != Liveness::Live {
                    view.status = StepWord::Unreachable.into();
                    return view;
                }
                let answer = self.fleet.answer(id, &operation.plugin, grant);
                if let Some(f) = answer.and_then(|a| a.failure.as_ref().or(a.waiting.as_ref())) {
                    view.code = f.code.to_string();
                    view.message = f.message.clone();
                }
                word(step.kind, answer).into()
            }
            _ => StepWord::Pending.into(),
        };
        view
    }
}

fn word(kind: StepKind, answer: Option<&PluginStatus>) -> StepWord {
    match kind {
        StepKind::Restore | StepKind::Unstage => StepWord::RollingBack,
        _ => answer.map_or(StepWord::Pending, |a| a.word),
    }
}

fn rock_origin(origin: &RockOrigin) -> v1::RockOrigin {
    let RockOrigin {
        rock,
        version,
        server,
    } = origin.clone();
    v1::RockOrigin {
        rock,
        version,
        server,
    }
}

fn found(f: &FoundPlugin) -> v1::FoundPluginView {
    v1::FoundPluginView {
        name: f.plugin.to_string(),
        version: f.version.clone(),
        digest: f.digest.map(|d| d.to_string()).unwrap_or_default(),
        dir: f.dir.clone(),
        loaded: f.loaded,
        external: f.external,
        method: f
            .placed
            .as_ref()
            .map(|m| m.name().to_owned())
            .unwrap_or_default(),
    }
}

fn node_plugin(name: &PluginName, status: &PluginStatus, liveness: Liveness) -> v1::NodePluginView {
    let release = status.loaded.as_ref().or(status.staged.iter().next_back());
    let state = if matches!(liveness, Liveness::Lost | Liveness::Suspect) {
        StepWord::Unreachable
    } else {
        status.word
    };
    let trouble = status.failure.as_ref().or(status.waiting.as_ref());
    v1::NodePluginView {
        name: name.to_string(),
        version: release.map(|r| r.version.clone()).unwrap_or_default(),
        digest: release.map(|r| r.digest.to_string()).unwrap_or_default(),
        stage: status.stage.into(),
        state: state.into(),
        code: trouble.map(|t| t.code.to_string()).unwrap_or_default(),
        message: trouble.map(|t| t.message.clone()).unwrap_or_default(),
        method: release
            .map(|r| r.method.name().to_owned())
            .unwrap_or_default(),
        place: release
            .map(|r| r.method.place().to_owned())
            .unwrap_or_default(),
    }
}

fn file(f: &FileEntry) -> v1::FileView {
    v1::FileView {
        path: f.path.clone(),
        sha256: f.sha256.to_string(),
        size: f.size,
    }
}

pub fn error(failure: &Failure) -> v1::ErrorView {
    v1::ErrorView {
        code: failure.code.to_string(),
        message: failure.message.clone(),
    }
}

pub fn waiting_on(w: &WaitingOn) -> v1::WaitingOn {
    v1::WaitingOn {
        node: w.node.as_ref().map(ToString::to_string).unwrap_or_default(),
        reason: w.reason.to_string(),
        since: Some(w.since.to_proto()),
        message: w.message.clone(),
    }
}
