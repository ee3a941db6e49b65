//! What the nodes of an install or upgrade show of the new release.

use std::collections::BTreeMap;

use kctl_shared::mutant::Mutant;
use kctl_shared::name::NodeId;
use kctl_shared::spec::Failure;
use kctl_shared::time::Timestamp;
use kctl_shared::traffic::WATCH_MS;

use super::is_judged_elsewhere;
use super::verdict::{Certainty, Finding, Harm};
use super::witness::Witness;
use crate::rollout::fleet::Fleet;
use crate::state::model::ClusterState;
use crate::state::operation::{Accepted, Operation, StepKind};

/// The nodes of the operation's group, by whether they have got the release.
pub(crate) struct Rollout<'a> {
    state: &'a ClusterState,
    operation: &'a Operation,
    /// With the time at which each loaded it.
    pub changed: BTreeMap<&'a NodeId, (Witness<'a>, Timestamp)>,
    /// Some of the nodes that are not dispatched yet and have traffic.
    unchanged: Vec<Witness<'a>>,
    /// Some of the nodes of earlier waves that have traffic.
    earlier: Vec<Witness<'a>>,
}

impl<'a> Rollout<'a> {
    pub fn of(
        state: &'a ClusterState,
        fleet: &'a Fleet,
        operation: &'a Operation,
        now: Timestamp,
    ) -> Self {
        // The first dispatch counts: a retry finds the release loaded.
        let mut dispatched = BTreeMap::new();
        for (node, entry) in operation
            .steps
            .iter()
            .filter(|s| s.kind == StepKind::Enable)
            .flat_map(|s| s.entries())
        {
            if let Some(at) = entry.dispatched_at {
                dispatched.entry(node).or_insert((at, entry.finished_at));
            }
        }
        let loaded =
            |(node, (dispatched, finished)): (&&'a NodeId, &(Timestamp, Option<Timestamp>))| {
                let witness = Witness::of(fleet, node)?;
                let reload = witness
                    .history
                    .reloads()
                    .take_while(|at| at >= dispatched)
                    .last();
                Some((*node, (witness, reload.or(*finished)?)))
            };

        let group = || state.nodes_of(&operation.group).map(|(node, _)| node);
        let is_earlier = |node: &&NodeId| {
            dispatched.contains_key(node)
                && operation
                    .current()
                    .is_some_and(|step| !step.nodes.contains_key(*node))
        };
        Self {
            state,
            operation,
            changed: dispatched.iter().filter_map(loaded).collect(),
            unchanged: Witness::with_traffic(
                fleet,
                group().filter(|node| !dispatched.contains_key(node)),
                now,
            ),
            earlier: Witness::with_traffic(fleet, group().filter(is_earlier), now),
        }
    }

    /// What is or may be worse on the node since it loaded the release, gravest first. The release's own errors are not among it.
    pub fn findings(&self, node: &NodeId) -> Vec<Finding> {
        let Some((witness, at)) = self.changed.get(node) else {
            return Vec::new();
        };
        let group = &self.operation.group;
        let others = self.others(node);
        let mut findings = witness.findings(self.state, *at, others, |error| {
            !is_judged_elsewhere(self.state, group, error)
        });
        // A node that has passed its wave is not failed on its past alone.
        if others.is_empty() && !self.is_current(node) {
            for rise in findings
                .iter_mut()
                .filter(|f| !matches!(f.harm, Harm::Crashes | Harm::Throws))
            {
                rise.certainty = rise.certainty.min(Certainty::Suspected);
            }
        }
        findings
    }

    /// The failure of a node where the release clearly does harm of a kind that `counts`.
    pub fn failure(&self, node: &NodeId, counts: fn(Harm) -> bool) -> Option<Failure> {
        let fails = |finding: &Finding| {
            finding.certainty == Certainty::Clear
                && counts(finding.harm)
                && !self.accepts(finding.harm)
        };
        let Finding { harm, figures, .. } = self.findings(node).into_iter().find(fails)?;

        let Operation {
            plugin,
            version,
            release,
            ..
        } = self.operation;
        let (witness, at) = self.changed.get(node)?;
        let logs = witness.log_line(*at, |line| line.release == Some(*release));
        let option = Accepted::of(harm)
            .map(|rise| format!("; if that is intended, add --accept {}", rise.as_str()));
        Some(Failure::new(
            harm.code(),
            format!(
                "with {plugin} {version}, {figures}{logs}{}",
                option.unwrap_or_default()
            ),
        ))
    }

    /// Whether a watch of `watched_ms` is too short to tell if the release does harm on the node. The comparison ends at the
    /// last report of the other nodes. So the watch waits until a silent node reports again or drops out of the comparison.
    pub fn is_in_doubt(&self, node: &NodeId, watched_ms: u64) -> bool {
        let Some((_, at)) = self.changed.get(node) else {
            return false;
        };
        let lags = |other: &Witness<'_>| other.history.until < at.plus_ms(WATCH_MS);
        (watched_ms < WATCH_MS || self.others(node).iter().any(lags))
            && self
                .findings(node)
                .iter()
                .any(|f| f.certainty == Certainty::Suspected && !self.accepts(f.harm))
    }

    /// The nodes to compare with. In the last wave, the nodes of earlier waves stand in for unchanged ones.
    fn others(&self, node: &NodeId) -> &[Witness<'a>] {
        match self.unchanged.as_slice() {
            _ if Mutant::PeersIgnored.is_planted() => &[],
            [] if self.is_current(node) => &self.earlier,
            unchanged => unchanged,
        }
    }

    fn is_current(&self, node: &NodeId) -> bool {
        self.operation
            .current()
            .is_some_and(|step| step.nodes.contains_key(node))
    }

    /// An undo restores what people knew, with its 4xx and its time.
    fn accepts(&self, harm: Harm) -> bool {
        let Operation {
            policy, undo_to, ..
        } = self.operation;
        Accepted::of(harm).is_some_and(|rise| undo_to.is_some() || policy.accept.contains(&rise))
    }
}

impl Accepted {
    fn of(harm: Harm) -> Option<Self> {
        match harm {
            Harm::Rejections => Some(Self::Rejections),
            Harm::Slowness => Some(Self::Slower),
            Harm::Crashes | Harm::Throws | Harm::ServerErrors | Harm::UpstreamErrors => None,
        }
    }
}
