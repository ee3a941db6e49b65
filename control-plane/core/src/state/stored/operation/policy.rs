//! The policy of an operation: how it proceeds from wave to wave, and what happens when nodes fail.
//!
//! The leader resolves percentages to numbers before it proposes the operation, and the numbers travel in it.

use std::collections::BTreeSet;

use kctl_shared::name::NodeId;
use kctl_shared::probe::Probe;
use kctl_shared::spec::Purpose;
use kctl_shared::time::Timestamp;
use kctl_shared::word_enum;
use serde::{Deserialize, Serialize};

use super::{Operation, PauseCause, Phase, Step, StepKind, StepPhase, Verdict};

/// The policy of a rollout. The leader has already resolved percentages to numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// As requested, e.g. `["1", "25%", "100%"]`. A canary is the first wave.
    pub waves: Vec<String>,
    /// Nodes of a wave that may be between dispatch and verdict at the same time; at least 1.
    pub max_parallel: usize,
    pub max_failures: usize,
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
    /// Redacted when the operation ends.
    #[serde(default)]
    pub probes: Vec<Probe>,
    /// Nodes on which the former release does harm reload at once, beyond `max_parallel`.
    #[serde(default)]
    pub urgent: bool,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub accept: BTreeSet<Accepted>,
    /// For a removal from data planes whose control plane has no agent: a person confirmed that it has no configuration of the
    /// plugin.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub configs_gone: bool,
    #[serde(default, skip_serializing_if = "Purpose::is_change")]
    pub purpose: Purpose,
}

impl Policy {
    /// Whether agents watch the new release.
    pub fn watches(&self) -> bool {
        self.traffic != TrafficCheck::Off || !self.probes.is_empty()
    }
}

word_enum! {
    /// An intended effect of a release, which fails no node.
    #[derive(PartialOrd, Ord, Serialize, Deserialize)]
    pub enum Accepted {
        /// More answers with 4xx.
        Rejections = "4xx",
        Slower = "slower",
    }
}

word_enum! {
    /// What the harm of a change on real traffic leads to; ordered by strictness.
    #[derive(Default, PartialOrd, Ord, Serialize, Deserialize)]
    pub enum TrafficCheck {
        /// Also for operations that an older version started.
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
    /// On which nodes the preflight starts a scratch Kong with the release. On the others it only loads the plugin list. If
    /// that fails, a scratch Kong is started anyway, because loading alone can be wrong in both directions.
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
    /// The purpose of the steps that are left.
    pub fn purpose(&self) -> Purpose {
        if self.phase == Phase::RollingBack {
            Purpose::Rescue
        } else {
            self.policy.purpose
        }
    }

    /// What the failures of `step` lead to; `None` if the barrier may be passed in spite of them.
    pub fn stops_at(&self, step: &Step) -> Option<OnFailure> {
        let failures = step.failed_nodes().count();
        if failures == 0 || (failures <= self.policy.max_failures && !self.is_hopeless()) {
            return None;
        }
        match self.policy.on_failure {
            // If no node is left, continuing would report a success on no node.
            OnFailure::Continue => self.is_hopeless().then_some(OnFailure::Rollback),
            other => Some(other),
        }
    }

    /// Every node has failed or was excused.
    fn is_hopeless(&self) -> bool {
        let unserved = self.unserved();
        self.nodes().iter().all(|node| unserved.contains(node))
    }

    /// Nodes whose latest verdict on the way forward is not `Verified`.
    pub fn unserved(&self) -> BTreeSet<NodeId> {
        let mut nodes = BTreeSet::new();
        let forward = |s: &&Step| {
            !matches!(
                s.kind,
                StepKind::Restore | StepKind::Unstage | StepKind::Attach
            )
        };
        for (node, entry) in self.steps.iter().filter(forward).flat_map(|s| &s.nodes) {
            match entry.verdict {
                Some(Verdict::Failed(_) | Verdict::Excused) => nodes.insert(node.clone()),
                Some(Verdict::Verified) => nodes.remove(node),
                None => false,
            };
        }
        nodes
    }

    /// Whether the operation succeeded, but not on every node, or without configurations that Kong refused.
    pub fn is_partial(&self) -> bool {
        self.phase == Phase::Succeeded && !(self.unserved().is_empty() && self.refused.is_empty())
    }

    /// Until when the wave of step `index` has to stay healthy before the next step. `None` if no step follows, if the
    /// policy has no bake time, or if a person promoted the wave.
    pub fn baking_until(&self, index: usize) -> Option<Timestamp> {
        let step = self.steps.get(index).filter(|s| s.kind.in_waves())?;
        let follows = index + 1 < self.steps.len();
        let bakes =
            self.policy.bake_ms > 0 && follows && self.interventions.promoted != Some(index);
        let settled = step.nodes.values().filter_map(|n| n.finished_at).max();
        settled
            .filter(|_| bakes)
            .map(|at| at.plus_ms(self.policy.bake_ms))
    }

    /// Why the barrier of step `index` needs a person's approval; `None` if it needs none or has it.
    pub fn asks_after(&self, index: usize) -> Option<PauseCause> {
        let step = self
            .steps
            .get(index)
            .filter(|_| self.interventions.promoted != Some(index))?;
        if self.stops_after(index) {
            return Some(PauseCause::Step(step.kind));
        }
        let asked = step.kind.in_waves() && self.policy.pause_after.contains(&step.wave);
        asked.then_some(PauseCause::Wave(step.wave))
    }

    /// Whether step `index` is the last wave of the step to stop after. A person is asked only once, even if a
    /// re-created entity makes the removal start over.
    fn stops_after(&self, index: usize) -> bool {
        let ends = |i: usize, step: &Step| {
            let next = self.steps.get(i + 1);
            Some(step.kind) == self.policy.stop_after && next.is_none_or(|n| n.kind != step.kind)
        };
        let mut before = self.steps.iter().enumerate().take(index);
        self.steps.get(index).is_some_and(|step| ends(index, step))
            && !before.any(|(i, step)| step.phase == StepPhase::Done && ends(i, step))
    }

    /// The latest time at which a node got a verdict, a step began or ended, or a person intervened.
    pub fn progressed_at(&self) -> Timestamp {
        let settled = self
            .steps
            .iter()
            .flat_map(|s| s.nodes.values())
            .filter_map(|n| n.finished_at);
        let steps = self
            .steps
            .iter()
            .flat_map(|s| [s.started_at, s.finished_at])
            .flatten();
        let notes = self.interventions.notes.iter().map(|n| n.at);
        settled
            .chain(steps)
            .chain(notes)
            .max()
            .unwrap_or_default()
            .max(self.created_at)
    }
}
