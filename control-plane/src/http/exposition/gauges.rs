//! Derives the gauges of `/metrics` from the newest status view, at each scrape.
//!
//! Each `encode_*` method declares a [`Metric`], pushes its samples and encodes it. To count
//! things, it pushes a 1 for each, and [`Metric::sum_by_labels`] adds those with equal labels.
//!
//! Every member reports the whole fleet, so a sum over members counts nodes twice.

mod metric;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use kctl_protocol::node_state::NodeState;
use kctl_protocol::proto::v1::StatusView;
use kctl_protocol::reach::is_departing;
use kctl_protocol::spec::Stage;
use kctl_protocol::time::Timestamp;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;

use self::metric::{Metric, encode_single_value};
use crate::http::state::Gauges;
use crate::stall;

/// States that are exported even if no node has them, so that an alert can tell 0 from missing
/// data.
const NODE_STATES: &[NodeState; 4] = &[
    NodeState::Live,
    NodeState::Suspect,
    NodeState::Lost,
    NodeState::Unknown,
];
/// The phases of running operations, which are also exported at 0.
const RUNNING_PHASES: [&str; 4] = ["Pending", "Progressing", "Paused", "RollingBack"];

/// The inputs of one scrape.
#[derive(Debug)]
pub(super) struct Scrape {
    pub view: Arc<StatusView>,
    /// The Raft state of the member that answers.
    pub member: Gauges,
    pub version: &'static str,
    pub event_streams: u64,
    pub now: Timestamp,
    /// Whether to export the series that name a node.
    pub per_node: bool,
}

impl Collector for Scrape {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let out = &mut encoder;
        self.encode_this_member(out)?;
        self.encode_members_by_state(out)?;
        self.encode_nodes_by_state(out)?;
        self.encode_cluster_conditions(out)?;
        self.encode_problems(out)?;
        self.encode_expiries(out)?;
        self.encode_disks(out)?;
        self.encode_plugins(out)?;
        self.encode_operations_by_phase(out)?;
        self.encode_stalls(out)?;
        self.encode_waits(out)?;
        if self.per_node {
            self.encode_nodes(out)?;
            self.encode_plugins_on_nodes(out)?;
            self.encode_plugin_errors(out)?;
        }
        Ok(())
    }
}

impl Scrape {
    fn encode_this_member(&self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut build = Metric::gauge("kctl_build_info", "Version of the member.", ["version"]);
        build.push([self.version], 1);
        build.encode(out)?;

        encode_single_value(
            out,
            "kctl_raft_term",
            "Current Raft term of this member.",
            self.member.term,
        )?;
        encode_single_value(
            out,
            "kctl_raft_leader",
            "1 if this member is the leader.",
            self.member.is_leader.into(),
        )?;
        encode_single_value(
            out,
            "kctl_raft_applied_index",
            "Last log index that this member applied.",
            self.member.applied_index,
        )?;
        encode_single_value(
            out,
            "kctl_http_event_streams",
            "Open event streams on this member.",
            self.event_streams,
        )
    }

    fn encode_members_by_state(&self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut metric =
            Metric::gauge("kctl_members", "Control plane members by state.", ["state"]);
        for member in self.view.cluster.iter().flat_map(|view| &view.members) {
            metric.push([&member.state], 1);
        }
        metric.sum_by_labels().encode(out)
    }

    fn encode_nodes_by_state(&self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut metric = Metric::gauge("kctl_nodes", "Nodes by state of their agent.", ["state"]);
        for state in NODE_STATES {
            metric.push([state.as_str()], 0);
        }
        for node in &self.view.nodes {
            metric.push([&node.state], 1);
        }
        metric.sum_by_labels().encode(out)
    }

    fn encode_cluster_conditions(&self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut metric = Metric::gauge(
            "kctl_cluster_conditions",
            "Warnings about members, the authority and tokens.",
            ["code"],
        );
        for condition in self.view.cluster.iter().flat_map(|view| &view.conditions) {
            metric.push([&condition.code], 1);
        }
        metric.sum_by_labels().encode(out)
    }

    fn encode_problems(&self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut metric = Metric::gauge(
            "kctl_problems",
            "Problems that kctl status lists; one for each node that has it.",
            ["severity", "code"],
        );
        for problem in &self.view.attention {
            // A problem that names no node counts once.
            let count = problem.nodes.len().max(1) as u64;
            metric.push([&problem.severity, &problem.code], count);
        }
        metric.sum_by_labels().encode(out)
    }

    fn encode_expiries(&self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut metric = Metric::gauge(
            "kctl_expiry_timestamp_seconds",
            "When a certificate, the authority or a token expires.",
            ["kind", "subject"],
        );
        for expiry in self.view.cluster.iter().flat_map(|view| &view.expiries) {
            if let Some(seconds) = unix_seconds(expiry.expires_at) {
                metric.push([&expiry.kind, &expiry.subject], seconds);
            }
        }
        if self.per_node {
            for node in &self.view.nodes {
                if let Some(seconds) = unix_seconds(node.certificate_expires_at) {
                    metric.push(["node", &node.id], seconds);
                }
            }
        }
        metric.encode(out)
    }

    fn encode_disks(&self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut disks = Vec::new();
        for member in self.view.cluster.iter().flat_map(|view| &view.members) {
            if let Some(disk) = &member.disk {
                disks.push(("member", member.id.to_string(), disk));
            }
        }
        if self.per_node {
            for node in &self.view.nodes {
                for disk in &node.disks {
                    disks.push(("node", node.id.clone(), disk));
                }
            }
        }

        let label_names = ["kind", "machine", "directory"];
        let mut free = Metric::gauge(
            "kctl_disk_free_bytes",
            "Free space of a file system that kctl or Kong writes to.",
            label_names,
        );
        let mut size = Metric::gauge(
            "kctl_disk_size_bytes",
            "Size of that file system.",
            label_names,
        );
        for (kind, machine, disk) in &disks {
            let labels: [&str; 3] = [kind, machine, &disk.directory];
            free.push(labels, disk.free_bytes);
            size.push(labels, disk.total_bytes);
        }
        free.encode(out)?;
        size.encode(out)
    }

    fn encode_plugins(&self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let label_names = ["group", "plugin", "version"];
        let mut enabled = Metric::gauge(
            "kctl_plugin_nodes_enabled",
            "Nodes that have proven that Kong loaded the plugin.",
            label_names,
        );
        let mut total = Metric::gauge(
            "kctl_plugin_nodes",
            "Nodes that should have the plugin.",
            label_names,
        );

        for plugin in &self.view.plugins {
            let labels: [&str; 3] = [&plugin.group, &plugin.name, &plugin.version];
            enabled.push(labels, plugin.nodes_enabled.into());
            total.push(labels, plugin.nodes_total.into());
        }
        count_other_releases(&self.view, &mut enabled);

        enabled.sum_by_labels().encode(out)?;
        total.encode(out)
    }

    fn encode_operations_by_phase(&self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut metric =
            Metric::gauge("kctl_operations", "Running operations by phase.", ["phase"]);
        for phase in RUNNING_PHASES {
            metric.push([phase], 0);
        }
        for operation in self.view.running_operations() {
            metric.push([&operation.phase], 1);
        }
        metric.sum_by_labels().encode(out)
    }

    fn encode_stalls(&self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut metric = Metric::gauge(
            "kctl_operation_stalled_seconds",
            "Time since the last progress of a running operation; 0 while it waits as planned.",
            ["operation", "group", "plugin"],
        );
        for operation in self.view.running_operations() {
            let stalled_ms =
                stall::stalled_since(operation).map_or(0, |since| self.now.since(since));
            for plugin in &operation.plugins {
                metric.push([&operation.id, &operation.group, plugin], stalled_ms / 1000);
            }
        }
        metric.encode(out)
    }

    fn encode_waits(&self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut metric = Metric::gauge(
            "kctl_operation_waiting",
            "1 for each reason why an operation waits.",
            ["operation", "node", "reason"],
        );
        for operation in self.view.running_operations() {
            for wait in &operation.waiting_on {
                let names_node = !wait.node.is_empty();
                if self.per_node || !names_node {
                    metric.push([&operation.id, &wait.node, &wait.reason], 1);
                }
            }
        }
        metric.encode(out)
    }

    fn encode_nodes(&self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut ready = Metric::gauge(
            "kctl_node_ready",
            "1 if the node's Kong is ready for requests.",
            ["node"],
        );
        let mut old_workers = Metric::gauge(
            "kctl_node_old_workers",
            "Kong workers that still run an earlier configuration.",
            ["node"],
        );
        let mut generations = Metric::gauge(
            "kctl_node_observed_generation",
            "Generation of the spec that the node last reported on.",
            ["node"],
        );
        let mut conditions = Metric::gauge(
            "kctl_node_condition",
            "1 for each code that the node's agent reports.",
            ["node", "code"],
        );

        for node in &self.view.nodes {
            ready.push([&node.id], node.ready.into());
            old_workers.push([&node.id], node.old_workers.into());
            generations.push([&node.id], node.observed_generation);
            for condition in &node.conditions {
                conditions.push([&node.id, &condition.code], 1);
            }
        }

        ready.encode(out)?;
        old_workers.encode(out)?;
        generations.encode(out)?;
        conditions.encode(out)
    }

    fn encode_plugins_on_nodes(&self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut stages = Metric::gauge(
            "kctl_node_plugin_stage",
            "Last stage of a plugin that the node has proven.",
            ["node", "plugin", "version", "stage"],
        );
        let mut states = Metric::gauge(
            "kctl_node_plugin_state",
            "Current state of a plugin on a node.",
            ["node", "plugin", "state"],
        );
        for node in &self.view.nodes {
            for plugin in &node.plugins {
                stages.push([&node.id, &plugin.name, &plugin.version, &plugin.stage], 1);
                states.push([&node.id, &plugin.name, &plugin.state], 1);
            }
        }
        stages.encode(out)?;
        states.encode(out)
    }

    fn encode_plugin_errors(&self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut metric = Metric::counter(
            "kctl_node_plugin_errors",
            "Uncaught Lua errors of a release on a node.",
            ["node", "plugin", "version"],
        );
        for node in &self.view.nodes {
            for plugin in &node.plugins {
                // A counter that begins at 0 lets PromQL's `increase` see its first errors.
                if plugin.stage == Stage::Enabled {
                    metric.push([&node.id, &plugin.name, &plugin.version], 0);
                }
            }
            for error in &node.errors {
                metric.push([&node.id, &error.plugin, &error.version], error.count);
            }
        }
        metric.sum_by_labels().encode(out)
    }
}

/// Pushes a 1 for each node that runs another release than the installed one, as it does during an
/// upgrade. The labels are group, plugin and version.
fn count_other_releases<'a>(view: &'a StatusView, enabled: &mut Metric<'a, 3>) {
    let installed_digests: BTreeMap<_, _> = view
        .plugins
        .iter()
        .map(|plugin| ((&plugin.group, &plugin.name), &plugin.digest))
        .collect();

    // Skip departing nodes, as the count for the installed release (`nodes_enabled`) does.
    for node in view.nodes.iter().filter(|node| !is_departing(node)) {
        for plugin in &node.plugins {
            let is_other_release = installed_digests
                .get(&(&node.group, &plugin.name))
                .is_some_and(|digest| **digest != plugin.digest);
            if plugin.stage == Stage::Enabled && is_other_release {
                enabled.push([&node.group, &plugin.name, &plugin.version], 1);
            }
        }
    }
}

fn unix_seconds(time: Option<prost_types::Timestamp>) -> Option<u64> {
    u64::try_from(time?.seconds).ok()
}
