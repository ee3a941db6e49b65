//! Decides when the second part of plugin migrations may run. It deletes what former releases still read.
//!
//! The leader requests it (`FinishMigrations`) when no node may run another release.

use kctl_shared::digest::Digest;
use kctl_shared::name::{NodeId, PluginName};
use kctl_shared::spec::NodeStatus;
use kctl_shared::time::Timestamp;

use super::fleet::{Fleet, Liveness};
use super::node_lookup::present;
use crate::state::model::{ClusterState, Node};
use crate::state::operation::{Operation, StepKind};

/// Whether `node` may finish its migrations: every node of its group and of its database has reported that it runs no
/// other release of the plugins with tables, and no operation is about to change that.
pub fn may_finish(state: &ClusterState, fleet: &Fleet, node: &NodeId, now: Timestamp) -> bool {
    let (Some(own), Some(status)) = (state.nodes.get(node), fleet.status(node)) else {
        return false;
    };
    let loaded = status
        .plugins
        .iter()
        .filter_map(|(name, plugin)| Some((name, plugin.loaded.as_ref()?.digest)));
    let tabled: Vec<_> = loaded
        .filter(|(_, digest)| has_migrations(state, digest))
        .collect();

    // An upgrade that has changed no node yet may need these migrations finished before its own can run.
    let may_downgrade =
        |o: &Operation| o.allow_downgrade || !o.touched(&[StepKind::Enable]).is_empty();
    let unsettled: Vec<_> = state
        .live_operations()
        .filter(|o| may_downgrade(o))
        .map(|o| &o.group)
        .collect();
    let shares = |other: &Node| {
        other.group == own.group
            || (!own.facts.datastore.is_empty() && other.facts.datastore == own.facts.datastore)
    };
    let is_ready = |(id, other): (&NodeId, &Node)| {
        let report = present(Some(other), fleet.reports.get(id));
        let report = report.filter(|_| fleet.liveness(id, now) == Liveness::Live);
        let agrees = |(plugin, digest): &(&PluginName, Digest)| {
            let wanted = state
                .plugin(&other.group, plugin)
                .filter(|p| p.target.includes(id))
                .and_then(|p| p.release);
            wanted.is_none_or(|wanted| wanted == *digest)
                && report.is_some_and(|report| runs_only(&report.status, plugin, wanted, digest))
        };
        !unsettled.contains(&&other.group) && tabled.iter().all(agrees)
    };
    state
        .nodes
        .iter()
        .filter(|(_, other)| shares(other))
        .all(is_ready)
}

/// A release that the catalogue has forgotten may have some.
fn has_migrations(state: &ClusterState, digest: &Digest) -> bool {
    state
        .releases
        .get(digest)
        .is_none_or(|release| release.files.iter().any(|f| f.path.contains("migrations")))
}

/// Whether the node has loaded `wanted`, and no worker may run another release than `digest`.
fn runs_only(
    status: &NodeStatus,
    plugin: &PluginName,
    wanted: Option<Digest>,
    digest: &Digest,
) -> bool {
    let loaded = status
        .plugins
        .get(plugin)
        .and_then(|p| p.loaded.as_ref())
        .map(|release| release.digest);
    let by_hand = status
        .found
        .iter()
        .any(|found| found.plugin == *plugin && found.digest != Some(*digest));
    loaded == wanted && !by_hand && status.kong.old_workers == 0
}
