//! Conditions of data planes that get no configuration. Only their Kong control plane knows about that.

use std::collections::BTreeMap;

use kctl_shared::codes::Code;
use kctl_shared::name::NodeId;
use kctl_shared::proto::v1::Condition;
use kctl_shared::spec::{KongFacts, KongState, LostPlane};

use super::ViewSources;
use crate::rollout::fleet::Liveness;

/// The conditions by node. A data plane without an agent is shown at its control plane.
pub(super) fn lost<'a>(sources: &ViewSources<'a>) -> BTreeMap<&'a NodeId, Vec<Condition>> {
    let ViewSources {
        state, fleet, now, ..
    } = *sources;
    let kongs = || {
        state
            .nodes
            .keys()
            .filter_map(|node| Some((node, &fleet.status(node)?.kong)))
    };
    let runs = |(node, kong): &(&NodeId, &KongFacts)| {
        kong.state == KongState::Running && fleet.liveness(node, now) == Liveness::Live
    };

    // Control planes that share a database report the same data planes.
    let controls = kongs()
        .filter(|(_, kong)| !kong.lost_planes.is_empty())
        .filter(runs);
    let lost = controls.flat_map(|(node, kong)| {
        kong.lost_planes
            .iter()
            .map(move |plane| (&plane.id, (node, plane)))
    });
    let mut lost: BTreeMap<_, _> = lost.collect();

    let mut found: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (node, kong) in kongs() {
        if let Some((control, plane)) = lost.remove(&kong.plane).filter(|_| runs(&(node, kong))) {
            found
                .entry(node)
                .or_default()
                .push(condition(node.as_str(), control, plane));
        }
    }
    for (control, plane) in lost.into_values().filter(|(_, plane)| plane.recent) {
        found
            .entry(control)
            .or_default()
            .push(condition(&plane.name, control, plane));
    }
    found
}

fn condition(name: &str, control: &NodeId, plane: &LostPlane) -> Condition {
    let (code, why) = match &plane.incompatible {
        Some(status) => (
            Code::DATA_PLANE_INCOMPATIBLE,
            format!("gets nothing from its control plane {control} ({status})"),
        ),
        None => (
            Code::DATA_PLANE_CUT_OFF,
            format!("has not reached its control plane {control} for over a minute"),
        ),
    };
    Condition {
        code: code.into(),
        message: format!("data plane {name} {why} and keeps its last configuration"),
    }
}
