//! The policy of an operation: how it proceeds from wave to wave, and what happens when nodes fail.
//!
//! A wave is a step that changes a part of the nodes. The leader dispatches each node, which lets
//! it act. Later it records a [`NodeVerdict`]: verified, failed, or excused, which means that the
//! operation goes on without it. `kctl operation promote` lets the next step begin at once.

use std::collections::BTreeSet;

use kctl_protocol::codes::Code;
use kctl_protocol::intent::IntendedEffects;
use kctl_protocol::name::NodeId;
use kctl_protocol::probe::Probe;
use kctl_protocol::spec::Purpose;
use kctl_protocol::time::Timestamp;
use kctl_protocol::word_enum;
use serde::{Deserialize, Serialize};

use super::{NodeVerdict, Operation, OperationStep, PauseCause, Phase, StepKind, StepPhase};

/// The policy of a rollout. The leader has already resolved percentages to numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// As requested, e.g. `["1", "25%", "100%"]`. A canary is the first wave.
    pub waves: Vec<String>,
    /// Nodes of a wave that may be between dispatch and verdict at the same time; at least 1.
    pub max_parallel: usize,
    /// How many nodes of a step may fail before `on_failure` applies.
    pub max_failures: usize,
    /// How long a node may take from its dispatch to its verdict.
    pub node_deadline_ms: u64,
    #[serde(default)]
    pub preflight: Preflight,
    /// How long a wave must stay healthy before the next step.
    #[serde(default)]
    pub bake_ms: u64,
    /// If no node gets a verdict for this long, it counts as too many failures; 0 for no limit.
    #[serde(default)]
    pub progress_deadline_ms: u64,
    /// Waves after which the operation waits for a person's approval.
    #[serde(default)]
    pub pause_after: BTreeSet<u32>,
    #[serde(default)]
    pub on_failure: OnFailure,
    /// The step of a removal after which the operation waits for a person's approval.
    #[serde(default)]
    pub stop_after: Option<StepKind>,
    #[serde(default)]
    pub traffic: TrafficCheck,
    /// The user's test requests. They may carry credentials, which are redacted at the end.
    #[serde(default)]
    pub probes: Vec<Probe>,
    /// Nodes on which the former release does harm reload at once, beyond `max_parallel`.
    #[serde(default)]
    pub urgent: bool,
    /// The effects that the user has accepted. A removal that the user has named has `Open`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub accept: BTreeSet<Accepted>,
    /// For a removal from data planes whose control plane has no agent: a person confirmed that it
    /// has no configuration of the plugin.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub configs_gone: bool,
    /// How urgent the operation is, such as an ordinary change, a fix or a rescue.
    #[serde(default, skip_serializing_if = "Purpose::is_change")]
    pub purpose: Purpose,
    /// It takes back an earlier step of a change that has failed. The replaced release may be good.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_way_back: bool,
    /// `--dry-run --rehearse`: the operation deletes the release's files after the preflight, and
    /// its success changes nothing in the group.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rehearsal_only: bool,
    /// Configurations may lose the values that the release's schema has no field for.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drops_values: bool,
    /// Limits each wait for traffic, in place of the group's setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_watch_ms: Option<u64>,
}

impl Policy {
    /// Whether agents check the change on traffic, or with probes.
    pub fn is_watched(&self) -> bool {
        self.traffic != TrafficCheck::Off || !self.probes.is_empty()
    }

    /// Whether a release that harms clients is rolled back without a person's decision.
    pub fn rolls_back_harm(&self) -> bool {
        self.traffic == TrafficCheck::Enforce && self.on_failure == OnFailure::Rollback
    }
}

word_enum! {
    /// A value of `--accept`.
    #[derive(PartialOrd, Ord, Serialize, Deserialize)]
    pub enum Accepted {
        /// More answers with 4xx.
        Rejections = "4xx",
        ServerErrors = "5xx",
        Slower = "slower",
        /// Requests pass that the former release denied.
        Open = "open",
        /// Every finding of the rehearsal, but no effect on traffic.
        Rehearsal = "rehearsal",
        /// The user installs it again although it was undone for harm. Only the check of the
        /// request reads this, so no policy stores it.
        Harm = "harm",
    }
}

impl Accepted {
    pub fn collect_effects(accepted: &BTreeSet<Self>) -> IntendedEffects {
        IntendedEffects {
            open: accepted.contains(&Self::Open),
            rejections: accepted.contains(&Self::Rejections),
            slower: accepted.contains(&Self::Slower),
            findings: accepted.contains(&Self::Rehearsal),
            server_errors: accepted.contains(&Self::ServerErrors),
            limits: false,
        }
    }
}

word_enum! {
    /// What happens if traffic shows that a change harms clients; ordered by strictness.
    #[derive(Default, PartialOrd, Ord, Serialize, Deserialize)]
    pub enum TrafficCheck {
        /// Traffic is not checked. Operations that an older version stored get this default.
        #[default]
        Off = "off",
        /// The result names it, but nothing is taken back.
        Report = "report",
        /// The change waits for traffic, and is taken back if it does harm.
        Enforce = "enforce",
    }
}

word_enum! {
    /// What happens when more nodes fail than the policy allows.
    #[derive(Default, Serialize, Deserialize)]
    pub enum OnFailure {
        #[default]
        Rollback = "rollback",
        /// Wait for a person: retry, excuse or abort.
        Pause = "pause",
        /// Continue without the failed nodes, as long as one node is left.
        Continue = "continue",
    }
}

word_enum! {
    /// Which nodes test the release by starting a second, temporary Kong. The other nodes only
    /// load the plugin's code. That quick test can be wrong, so if it fails, they start such a Kong
    /// too.
    #[derive(Default, Serialize, Deserialize)]
    pub enum Preflight {
        /// On the nodes of the first wave.
        #[default]
        Canary = "canary",
        /// Everywhere.
        Boot = "boot",
        /// Nowhere.
        Parse = "parse",
    }
}

impl Operation {
    /// The purpose of the steps that are left. A rollback counts as a rescue: an urgent return to
    /// what ran before.
    pub fn purpose(&self) -> Purpose {
        if self.phase == Phase::RollingBack {
            Purpose::Rescue
        } else {
            self.policy.purpose
        }
    }

    /// What the failures of `step` lead to; `None` if the step may end in spite of them.
    pub fn reaction_to_failures(&self, step: &OperationStep) -> Option<OnFailure> {
        let failures = step.failed_nodes().count();
        if failures == 0 {
            return None;
        }
        // A rehearsal compares the former and the new release on one node. Its failure is one of
        // the release, so the other nodes cannot go on either.
        if step
            .failed_nodes()
            .any(|(_, failure)| failure.code == Code::REHEARSAL_FAILED)
        {
            return Some(match self.policy.on_failure {
                OnFailure::Pause => OnFailure::Pause,
                OnFailure::Rollback | OnFailure::Continue => OnFailure::Rollback,
            });
        }
        let are_tolerated = failures <= self.policy.max_failures && !self.has_no_node_left();
        if are_tolerated {
            return None;
        }
        match self.policy.on_failure {
            // If no node is left, continuing would report a success on no node.
            OnFailure::Continue if self.has_no_node_left() => Some(OnFailure::Rollback),
            OnFailure::Continue => None,
            other => Some(other),
        }
    }

    /// Every node has failed or was excused.
    fn has_no_node_left(&self) -> bool {
        let missed_nodes = self.missed_nodes();
        self.nodes().iter().all(|node| missed_nodes.contains(node))
    }

    /// The nodes whose latest verdict is a failure or an excuse. Steps that bring back the
    /// former release, files or configurations do not count.
    pub fn missed_nodes(&self) -> BTreeSet<NodeId> {
        let mut nodes = BTreeSet::new();
        let forward_steps = self.steps.iter().filter(|step| {
            !matches!(
                step.kind,
                StepKind::Restore | StepKind::Unstage | StepKind::Attach
            )
        });
        for (node, entry) in forward_steps.flat_map(OperationStep::entries) {
            match entry.verdict {
                Some(NodeVerdict::Failed(_) | NodeVerdict::Excused) => {
                    nodes.insert(node.clone());
                }
                Some(NodeVerdict::Verified) => {
                    nodes.remove(node);
                }
                None => {}
            }
        }
        nodes
    }

    /// The nodes that its rollback has gone on without.
    pub fn unrestored_nodes(&self) -> BTreeSet<NodeId> {
        let entries = self
            .steps_of(StepKind::Restore)
            .flat_map(OperationStep::entries);
        entries
            .filter(|(_, entry)| {
                entry
                    .verdict
                    .iter()
                    .any(|own| *own != NodeVerdict::Verified)
            })
            .map(|(node, _)| node.clone())
            .collect()
    }

    /// Whether the operation succeeded, but not on every node, or without configurations that Kong
    /// refused.
    pub fn is_partial(&self) -> bool {
        self.phase == Phase::Succeeded
            && (!self.missed_nodes().is_empty() || !self.refused.is_empty())
    }

    /// Until when the wave of step `index` has to stay healthy before the next step. `None` if no
    /// step follows, if the policy has no bake time, or if a person promoted the wave.
    pub fn baking_until(&self, index: usize) -> Option<Timestamp> {
        let step = self
            .steps
            .get(index)
            .filter(|step| step.kind.runs_in_waves())?;
        let is_last_step = index + 1 == self.steps.len();
        if self.policy.bake_ms == 0 || is_last_step || self.interventions.promoted == Some(index) {
            return None;
        }
        Some(step.last_verdict_at()?.plus_ms(self.policy.bake_ms))
    }

    /// Why the end of step `index` needs a person's approval; `None` if it needs none or has it.
    pub fn required_approval(&self, index: usize) -> Option<PauseCause> {
        let step = self.steps.get(index)?;
        // A person approves a step by promoting it.
        if self.interventions.promoted == Some(index) {
            return None;
        }
        if self.has_to_stop_after(index) {
            return Some(PauseCause::Step(step.kind));
        }
        let needs_approval =
            step.kind.runs_in_waves() && self.policy.pause_after.contains(&step.wave);
        needs_approval.then_some(PauseCause::Wave(step.wave))
    }

    /// Whether the removal has to stop after step `index`. A person is asked only once, even if a
    /// new configuration of the plugin makes the removal start over.
    fn has_to_stop_after(&self, index: usize) -> bool {
        if !self.is_stop_point(index) {
            return false;
        }
        let has_stopped_before = (0..index).any(|earlier| {
            self.steps[earlier].phase == StepPhase::Done && self.is_stop_point(earlier)
        });
        !has_stopped_before
    }

    /// Whether step `index` is the last wave of the kind that [`Policy::stop_after`] names.
    fn is_stop_point(&self, index: usize) -> bool {
        let kind = self.steps[index].kind;
        let is_last_wave = self
            .steps
            .get(index + 1)
            .is_none_or(|next| next.kind != kind);
        self.policy.stop_after == Some(kind) && is_last_wave
    }

    /// The latest time at which a node got a verdict, a step began or ended, or a person
    /// intervened.
    pub fn last_progress_at(&self) -> Timestamp {
        let verdict_times = self
            .steps
            .iter()
            .flat_map(|step| step.nodes.values())
            .filter_map(|entry| entry.finished_at);
        let step_times = self
            .steps
            .iter()
            .flat_map(|step| [step.started_at, step.finished_at])
            .flatten();
        let intervention_times = self.interventions.notes.iter().map(|note| note.at);
        verdict_times
            .chain(step_times)
            .chain(intervention_times)
            .fold(self.created_at, Timestamp::max)
    }
}
