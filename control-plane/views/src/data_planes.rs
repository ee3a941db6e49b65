//! Warns about data planes that no longer get their configuration.
//!
//! In Kong's hybrid mode, a data plane gets its configuration from a Kong control plane. It may be
//! cut off from that control plane, or incompatible with it. Only the control plane knows this, so
//! the warning comes from the report of another node than the one that it is about. If the control
//! plane has no agent, the plugins that its other data planes use are the only clue.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::name::{GroupName, NodeId, is_bundled};
use kctl_protocol::proto::v1::Condition;
use kctl_protocol::spec::{Failure, KongFacts, KongRole, LostPlane};

use crate::ViewSources;

/// A lost data plane, and the node of the Kong control plane that reported it.
struct LossReport<'a> {
    plane: &'a LostPlane,
    control_plane: &'a NodeId,
    /// The plugins that have configurations there.
    in_use: &'a BTreeSet<String>,
}

/// Returns a condition for each lost data plane, by the node that shows it.
pub(super) fn find_lost_planes<'a>(
    sources: &ViewSources<'a>,
) -> BTreeMap<&'a NodeId, Vec<Condition>> {
    let mut reports = collect_reports_by_plane_id(sources);
    let mut conditions = compare_with_peers(sources);

    // A data plane with an agent shows the condition itself, but only while it is known to run.
    for (node, kong) in reported_kongs(sources) {
        // `plane` is the id under which a data plane reports to its control plane.
        let Some(report) = reports.remove(kong.plane.as_str()) else {
            continue;
        };
        if sources.fleet.is_kong_running(node, sources.now) {
            let missing = list_missing_plugins(kong, report.in_use);
            let condition = describe_loss(node.as_str(), &report, &missing);
            conditions.insert(node, vec![condition]);
        }
    }

    // The remaining data planes have no agent, so their control plane shows them. They cannot be
    // told from machines that no longer exist, so only recent losses count.
    for report in reports.into_values().filter(|report| report.plane.recent) {
        let condition = describe_loss(&report.plane.name, &report, &[]);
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
                    in_use: &kong.in_use,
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

/// For control planes without an agent: finds the data planes that lack a plugin which other data
/// planes use. Kong's control plane sends them nothing, and does not tell them.
fn compare_with_peers<'a>(sources: &ViewSources<'a>) -> BTreeMap<&'a NodeId, Vec<Condition>> {
    let mut clusters_with_agent = BTreeSet::new();
    // `cluster` is a hash of the certificate of a hybrid cluster, and is empty outside one. Several
    // control planes may share a certificate authority, so peers must have the same group too.
    let mut peers: BTreeMap<(&str, &GroupName), Vec<(&NodeId, &KongFacts)>> = BTreeMap::new();
    for (node, kong) in reported_kongs(sources) {
        if kong.cluster.is_empty() || !sources.fleet.is_kong_running(node, sources.now) {
            continue;
        }
        if kong.role == KongRole::ControlPlane {
            clusters_with_agent.insert(kong.cluster.as_str());
        } else if !reports_rejection(sources, node) {
            let key = (kong.cluster.as_str(), &sources.state.nodes[node].group);
            peers.entry(key).or_default().push((node, kong));
        }
    }
    peers.retain(|(cluster, _), _| !clusters_with_agent.contains(cluster));

    let mut conditions = BTreeMap::new();
    for planes in peers.into_values() {
        let in_use: BTreeSet<&String> = planes.iter().flat_map(|(_, kong)| &kong.in_use).collect();
        for &(node, kong) in &planes {
            let missing = list_missing_plugins(kong, in_use.iter().copied());
            if missing.is_empty() {
                continue;
            }
            let message = format!(
                "this data plane lacks {}, which other data planes use, so it probably gets no \
                 new configuration",
                join_names(&missing)
            );
            let failure = Failure::new(Code::DATA_PLANE_INCOMPATIBLE, message);
            conditions.insert(node, vec![failure.with_plugins(missing).into()]);
        }
    }
    conditions
}

/// Whether the data plane itself reports that it rejects its configuration, which needs no guess.
fn reports_rejection(sources: &ViewSources<'_>, node: &NodeId) -> bool {
    sources.fleet.status(node).is_some_and(|status| {
        let mut conditions = status.conditions.iter();
        conditions.any(|condition| condition.code == Code::DATA_PLANE_REJECTS_CONFIG)
    })
}

/// The plugins of `in_use` that `kong` does not load; none if its list is unknown.
fn list_missing_plugins<'a>(
    kong: &KongFacts,
    in_use: impl IntoIterator<Item = &'a String>,
) -> Vec<&'a str> {
    if kong.plugins.is_empty() {
        return Vec::new();
    }
    let is_loaded = |name: &str| {
        let mut entries = kong.plugins.split(',');
        entries.any(|entry| entry == name || (entry == "bundled" && is_bundled(name)))
    };
    let names = in_use.into_iter().map(String::as_str);
    names.filter(|name| !is_loaded(name)).collect()
}

fn describe_loss(name: &str, report: &LossReport<'_>, missing_plugins: &[&str]) -> Condition {
    let control_plane = report.control_plane;
    let Some(status) = &report.plane.incompatible else {
        let message = format!(
            "data plane {name} has not reached its control plane {control_plane} for over a \
             minute and keeps its last configuration"
        );
        return Failure::new(Code::DATA_PLANE_CUT_OFF, message).into();
    };
    let mut message = format!(
        "data plane {name} gets nothing from its control plane {control_plane} ({status}) and \
         keeps its last configuration"
    );
    if !missing_plugins.is_empty() {
        message = format!("{message}; it lacks {}", join_names(missing_plugins));
    }
    Failure::new(Code::DATA_PLANE_INCOMPATIBLE, message)
        .with_plugins(missing_plugins.iter().copied())
        .into()
}
