//! Warns about data planes that no longer get their configuration.
//!
//! In Kong's hybrid mode, a data plane gets its configuration from a Kong control plane. It is
//! *lost* if it is cut off from that control plane, or incompatible with it. Only the control plane
//! knows this, so the warning comes from the report of another node than the one that it is about.

use std::collections::BTreeMap;

use kctl_shared::codes::Code;
use kctl_shared::name::NodeId;
use kctl_shared::proto::v1::Condition;
use kctl_shared::spec::{KongFacts, LostPlane};

use crate::ViewSources;

/// A lost data plane, and the node of the Kong control plane that reported it.
struct LossReport<'a> {
    plane: &'a LostPlane,
    control_plane: &'a NodeId,
}

/// Returns a condition for each lost data plane, by the node that shows it.
pub(super) fn find_lost_planes<'a>(
    sources: &ViewSources<'a>,
) -> BTreeMap<&'a NodeId, Vec<Condition>> {
    let mut reports = collect_reports_by_plane_id(sources);
    let mut conditions: BTreeMap<_, Vec<_>> = BTreeMap::new();

    // A data plane with an agent shows the condition itself, but only while it is known to run.
    for (node, kong) in reported_kongs(sources) {
        let Some(report) = reports.remove(kong.plane.as_str()) else {
            continue;
        };
        if sources.fleet.is_kong_running(node, sources.now) {
            let condition = describe_loss(node.as_str(), &report);
            conditions.entry(node).or_default().push(condition);
        }
    }

    // The remaining data planes have no agent, so their control plane shows them. They cannot be
    // told from machines that no longer exist, so only recent losses count.
    for report in reports.into_values().filter(|report| report.plane.recent) {
        let condition = describe_loss(&report.plane.name, &report);
        conditions
            .entry(report.control_plane)
            .or_default()
            .push(condition);
    }
    conditions
}

/// Collects the lost data planes of all running control planes. Control planes that share a
/// database report the same data planes, and the map keeps one report of each.
fn collect_reports_by_plane_id<'a>(sources: &ViewSources<'a>) -> BTreeMap<&'a str, LossReport<'a>> {
    let mut reports = BTreeMap::new();
    for (node, kong) in reported_kongs(sources) {
        if kong.lost_planes.is_empty() || !sources.fleet.is_kong_running(node, sources.now) {
            continue;
        }
        for plane in &kong.lost_planes {
            reports.insert(
                plane.id.as_str(),
                LossReport {
                    plane,
                    control_plane: node,
                },
            );
        }
    }
    reports
}

/// The registered nodes that have reported, with the facts about their Kong.
fn reported_kongs<'a>(
    sources: &ViewSources<'a>,
) -> impl Iterator<Item = (&'a NodeId, &'a KongFacts)> {
    sources
        .state
        .nodes
        .keys()
        .filter_map(|node| Some((node, &sources.fleet.status(node)?.kong)))
}

fn describe_loss(name: &str, report: &LossReport<'_>) -> Condition {
    let LossReport {
        plane,
        control_plane,
    } = report;
    let (code, problem) = match &plane.incompatible {
        Some(status) => (
            Code::DATA_PLANE_INCOMPATIBLE,
            format!("gets nothing from its control plane {control_plane} ({status})"),
        ),
        None => (
            Code::DATA_PLANE_CUT_OFF,
            format!("has not reached its control plane {control_plane} for over a minute"),
        ),
    };
    Condition {
        code: code.into(),
        message: format!("data plane {name} {problem} and keeps its last configuration"),
        facts: None,
    }
}
