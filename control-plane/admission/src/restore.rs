//! Decides which releases a restored cluster takes over from its approved nodes, because they were
//! installed or removed after the backup.
//!
//! The nodes must agree: a new spec ends an agent's hold, and would change a node that differs.

use std::collections::BTreeSet;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, NodeId, PluginName};
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::proto::v1;
use kctl_protocol::spec::{NodeStatus, ReleaseRef, StepWord};
use kctl_state::desired::node_spec;
use kctl_state::state::installed::InstalledRelease;
use kctl_state::state::model::Plugin;
use kctl_state::state::operation::{Operation, OperationKind};
use kctl_state::state::target::Target;
use kctl_views::ViewSources;

use crate::OperationRequest;
use crate::request::derive_request_id;

const REASON: &str = "the approved nodes had this change when the cluster was restored";

#[derive(Debug)]
pub struct Takeover {
    /// It has no steps, and only records what the nodes run.
    pub operation: Box<Operation>,
    /// A node that has the release's files.
    pub source: NodeId,
}

/// The report of an approved node, once it answers a spec of this cluster.
pub fn find_report<'a>(sources: ViewSources<'a>, node: &NodeId) -> Option<&'a NodeStatus> {
    let status = sources.fleet.status(node)?;
    (status.spec_hash == node_spec(sources.state, node).hash()).then_some(status)
}

/// Plans all plugins at once, because the first takeover outdates the nodes' reports.
pub fn plan_takeovers(
    sources: ViewSources<'_>,
    request_id: &str,
) -> Vec<(GroupName, PluginName, Result<Takeover, Fault>)> {
    let mut plans = Vec::new();
    for (group, plugin) in list_disputed(sources) {
        let id = OperationId::new(derive_request_id(
            request_id,
            group.as_str(),
            plugin.as_str(),
        ));
        if let Some(plan) = plan_plugin(sources, &group, &plugin, id).transpose() {
            plans.push((group, plugin, plan));
        }
    }
    plans
}

/// The plugins in which an approved node may differ from the backup.
fn list_disputed(sources: ViewSources<'_>) -> BTreeSet<(GroupName, PluginName)> {
    let state = sources.state;
    let mut disputed = BTreeSet::new();
    for node in state.approved.keys() {
        let (Some(record), Some(status)) = (state.nodes.get(node), sources.fleet.status(node))
        else {
            continue;
        };
        let found = status.found.iter().map(|found| &found.plugin);
        for plugin in status.plugins.keys().chain(found) {
            if find_own_release(status, plugin).is_some()
                && state.is_plugin_from_backup(&record.group, plugin)
            {
                disputed.insert((record.group.clone(), plugin.clone()));
            }
        }
    }
    disputed
}

/// What a node runs apart from its spec: a release that kctl has placed, or none. `None` if the node
/// follows its spec.
fn find_own_release(status: &NodeStatus, plugin: &PluginName) -> Option<Option<ReleaseRef>> {
    if let Some(report) = status.plugins.get(plugin) {
        return (report.word == StepWord::Held).then(|| report.loaded.clone());
    }
    let found = status
        .found
        .iter()
        .find(|found| found.plugin == *plugin && found.loaded)?;
    Some(Some(ReleaseRef {
        set_nginx: found.set_nginx,
        ..ReleaseRef::new(&found.version, found.digest?).with_method(found.placed.clone()?)
    }))
}

/// `None` if the approved nodes run the backup's release.
///
/// # Errors
/// `HELD_AFTER_RESTORE` unless all these nodes are known to run the same.
fn plan_plugin(
    sources: ViewSources<'_>,
    group: &GroupName,
    plugin: &PluginName,
    id: OperationId,
) -> Result<Option<Takeover>, Fault> {
    let state = sources.state;
    let record = state.plugin(group, plugin);
    let target = record.map_or(Target::AllNodes, |record| record.target.clone());
    let mut releases = Vec::new();
    for (node, _) in state.staying_nodes_of(group) {
        if state.approved.contains_key(node) && target.includes(node) {
            let status = find_report(sources, node)
                .ok_or_else(|| held(format!("node {node} has not reported yet")))?;
            releases.push((node, find_own_release(status, plugin)));
        }
    }
    let Some((node, release)) = releases.pop() else {
        return Ok(None);
    };
    if let Some((other, _)) = releases.iter().find(|(_, other)| *other != release) {
        return Err(held(format!("the nodes {other} and {node} differ in it")));
    }
    let Some(release) = release else {
        return Ok(None);
    };

    let installed = record.and_then(Plugin::installed);
    let running = release.as_ref().map(|release| InstalledRelease {
        release: release.digest,
        method: &release.method,
        set_nginx: release.set_nginx,
    });
    let (kind, subject, previous) = match (installed, running) {
        (None, Some(new)) => (OperationKind::Install, new, None),
        (Some(old), Some(new)) if old != new => (OperationKind::Upgrade, new, Some(old)),
        (Some(old), None) => (OperationKind::Remove, old, None),
        _ => return Ok(None),
    };
    let request = OperationRequest {
        kind,
        id,
        body_hash: String::new(),
        plugin: plugin.clone(),
        group: group.clone(),
        target,
        policy: v1::RolloutPolicy {
            no_traffic_check: true,
            ..Default::default()
        },
        reason: REASON.into(),
    };
    let version = release
        .clone()
        .or_else(|| state.release_ref(subject))
        .map(|release| release.version);
    let no_steps = |_: &[NodeId], _: &[String]| Ok(Vec::new());
    let operation = request.into_operation(
        sources,
        version.unwrap_or_default(),
        subject,
        previous,
        no_steps,
    )?;
    Ok(Some(Takeover {
        operation,
        source: node.clone(),
    }))
}

fn held(message: String) -> Fault {
    Fault::new(Code::HELD_AFTER_RESTORE, message).hint("kctl status")
}
