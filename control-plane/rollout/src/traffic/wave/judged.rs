//! Judges each node once in a round of planning, for both the search for harm and the wait.

use std::collections::BTreeMap;

use kctl_protocol::name::NodeId;
use kctl_protocol::spec::Failure;
use kctl_state::state::operation::Step;

use super::{is_enforced, is_watched_wave};
use crate::round::PlanningRound;
use crate::traffic::judged_node::JudgedNode;
use crate::traffic::release::ReleaseTraffic;
use crate::traffic::verdict::finding::Harm;

pub(crate) struct JudgedWaves<'a> {
    pub(super) traffic: ReleaseTraffic<'a>,
    /// The nodes that have loaded the release. Empty unless the traffic check is enforced.
    pub(super) nodes: BTreeMap<&'a NodeId, JudgedNode<'a>>,
}

impl<'a> JudgedWaves<'a> {
    /// Returns `None` unless `step` is a watched wave.
    pub(crate) fn of(round: &PlanningRound<'a>, step: &Step) -> Option<Self> {
        if !is_watched_wave(round, step) {
            return None;
        }
        let traffic = ReleaseTraffic::of_round(round);
        let mut nodes = BTreeMap::new();
        if is_enforced(round) {
            let changed = traffic.changed.keys().copied();
            nodes.extend(changed.filter_map(|node| Some((node, traffic.judge(node)?))));
        }
        Some(Self { traffic, nodes })
    }

    pub(super) fn find_failure(
        &self,
        node: &NodeId,
        is_relevant: fn(Harm) -> bool,
    ) -> Option<Failure> {
        self.traffic
            .find_failure(self.nodes.get(node)?, is_relevant)
    }
}
