//! Derives gauges from the newest status view, at each scrape.
//!
//! A sample is a pair of label values and a number. To count things, each one becomes a sample of
//! 1, and [`sum_by_labels`] adds those with equal labels.
//!
//! Every member reports the whole fleet, so a sum over members counts nodes twice.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use kctl_shared::node_state::NodeState;
use kctl_shared::proto::v1::{NodeView, StatusView};
use kctl_shared::spec::Stage;
use kctl_shared::time::Timestamp;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

use crate::http::Gauges;
use crate::stall;

/// States that are exported even if no node has them, so that an alert can tell 0 from missing
/// data.
const NODE_STATES: &[NodeState; 4] = &[
    NodeState::Live,
    NodeState::Suspect,
    NodeState::Lost,
    NodeState::Unknown,
];
const LIVE_PHASES: [&str; 4] = ["Pending", "Progressing", "Paused", "RollingBack"];

/// The inputs of one scrape.
#[derive(Debug)]
pub(super) struct Scrape {
    pub view: Arc<StatusView>,
    pub member: Gauges,
    pub version: &'static str,
    pub event_streams: u64,
    pub now: Timestamp,
    /// Whether to export the series that name a node.
    pub per_node: bool,
}

impl Collector for Scrape {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let out = &mut Writer(encoder);
        self.encode_member(out)?;
        self.encode_cluster(out)?;
        self.encode_expiries(out)?;
        self.encode_plugins(out)?;
        self.encode_operations(out)?;
        if self.per_node {
            self.encode_nodes(out)?;
            self.encode_plugins_on_nodes(out)?;
        }
        Ok(())
    }
}

impl Scrape {
    fn encode_member(&self, out: &mut Writer<'_>) -> fmt::Result {
        out.gauge(
            "kctl_build_info",
            "Version of the member.",
            ["version"],
            [([self.version], 1)],
        )?;
        let Gauges {
            term,
            is_leader: leads,
            applied_index,
        } = self.member;
        for (name, help, value) in [
            ("kctl_raft_term", "Current Raft term of this member.", term),
            (
                "kctl_raft_leader",
                "1 if this member is the leader.",
                leads.into(),
            ),
            (
                "kctl_raft_applied_index",
                "Last log index that this member applied.",
                applied_index,
            ),
            (
                "kctl_http_event_streams",
                "Open event streams on this member.",
                self.event_streams,
            ),
        ] {
            out.gauge(name, help, [], [([], value)])?;
        }
        Ok(())
    }

    fn encode_cluster(&self, out: &mut Writer<'_>) -> fmt::Result {
        let view = &self.view;
        let members = view
            .cluster
            .iter()
            .flat_map(|cluster| &cluster.members)
            .map(|member| ([member.state.as_str()], 1));
        out.gauge(
            "kctl_members",
            "Control plane members by state.",
            ["state"],
            sum_by_labels(members),
        )?;
        let zeros = NODE_STATES.iter().map(|state| ([state.as_str()], 0));
        let states = zeros.chain(view.nodes.iter().map(|node| ([node.state.as_str()], 1)));
        out.gauge(
            "kctl_nodes",
            "Nodes by state of their agent.",
            ["state"],
            sum_by_labels(states),
        )?;

        let codes = view
            .cluster
            .iter()
            .flat_map(|cluster| &cluster.conditions)
            .map(|condition| ([condition.code.as_str()], 1));
        let help = "Warnings about members, the authority and tokens.";
        out.gauge(
            "kctl_cluster_conditions",
            help,
            ["code"],
            sum_by_labels(codes),
        )?;
        let problems = view.attention.iter().map(|problem| {
            (
                [&*problem.severity, &*problem.code],
                problem.nodes.len().max(1) as u64,
            )
        });
        let help = "Problems that kctl status lists; one for each node that has it.";
        out.gauge(
            "kctl_problems",
            help,
            ["severity", "code"],
            sum_by_labels(problems),
        )
    }

    fn encode_expiries(&self, out: &mut Writer<'_>) -> fmt::Result {
        let mut expiries = Vec::new();
        for expiry in self
            .view
            .cluster
            .iter()
            .flat_map(|cluster| &cluster.expiries)
        {
            expiries.push(([&*expiry.kind, &*expiry.subject], expiry.expires_at));
        }
        if self.per_node {
            for node in &self.view.nodes {
                expiries.push((["node", &*node.id], node.certificate_expires_at));
            }
        }
        let times = expiries
            .into_iter()
            .filter_map(|(labels, at)| Some((labels, u64::try_from(at?.seconds).ok()?)));
        let help = "When a certificate, the authority or a token expires.";
        out.gauge(
            "kctl_expiry_timestamp_seconds",
            help,
            ["kind", "subject"],
            times,
        )
    }

    fn encode_plugins(&self, out: &mut Writer<'_>) -> fmt::Result {
        let labels = ["group", "plugin", "version"];
        let installed = || {
            self.view
                .plugins
                .iter()
                .map(|plugin| ([&*plugin.group, &*plugin.name, &*plugin.version], plugin))
        };

        let enabled = installed().map(|(labels, plugin)| (labels, plugin.nodes_enabled.into()));
        let enabled =
            sum_by_labels(enabled.chain(other_releases(&self.view).map(|labels| (labels, 1))));
        let help = "Nodes that have proven that Kong loaded the plugin.";
        out.gauge("kctl_plugin_nodes_enabled", help, labels, enabled)?;
        let total = installed().map(|(labels, plugin)| (labels, plugin.nodes_total.into()));
        out.gauge(
            "kctl_plugin_nodes",
            "Nodes that should have the plugin.",
            labels,
            total,
        )
    }

    fn encode_operations(&self, out: &mut Writer<'_>) -> fmt::Result {
        let running = || {
            self.view
                .operations
                .iter()
                .filter(|operation| operation.finished_at.is_none())
        };
        let zeros = LIVE_PHASES.into_iter().map(|phase| ([phase], 0));
        let phases = zeros.chain(running().map(|operation| ([operation.phase.as_str()], 1)));
        out.gauge(
            "kctl_operations",
            "Running operations by phase.",
            ["phase"],
            sum_by_labels(phases),
        )?;

        let stalls = running().flat_map(|operation| {
            let seconds =
                stall::stalled_since(operation).map_or(0, |since| self.now.since(since) / 1000);
            operation.plugins.iter().map(move |plugin| {
                (
                    [&*operation.id, &*operation.group, plugin.as_str()],
                    seconds,
                )
            })
        });
        let help =
            "Time since the last progress of a running operation; 0 while it waits as planned.";
        out.gauge(
            "kctl_operation_stalled_seconds",
            help,
            ["operation", "group", "plugin"],
            stalls,
        )?;

        let waits = running().flat_map(|operation| {
            operation
                .waiting_on
                .iter()
                .map(move |wait| (operation, wait))
        });
        let waits = waits.filter(|(_, wait)| self.per_node || wait.node.is_empty());
        let waits =
            waits.map(|(operation, wait)| ([&*operation.id, &*wait.node, &*wait.reason], 1));
        let help = "1 for each reason why an operation waits.";
        out.gauge(
            "kctl_operation_waiting",
            help,
            ["operation", "node", "reason"],
            waits,
        )
    }

    fn encode_nodes(&self, out: &mut Writer<'_>) -> fmt::Result {
        let nodes = &self.view.nodes;
        let sample_per_node = |value: fn(&NodeView) -> u64| {
            nodes
                .iter()
                .map(move |node| ([node.id.as_str()], value(node)))
        };
        let help = "1 if the node's Kong is ready for requests.";
        out.gauge(
            "kctl_node_ready",
            help,
            ["node"],
            sample_per_node(|node| node.ready.into()),
        )?;
        let help = "Kong workers that still run an earlier configuration.";
        out.gauge(
            "kctl_node_old_workers",
            help,
            ["node"],
            sample_per_node(|node| node.old_workers.into()),
        )?;
        let help = "Generation of the spec that the node last reported on.";
        out.gauge(
            "kctl_node_observed_generation",
            help,
            ["node"],
            sample_per_node(|node| node.observed_generation),
        )?;

        let conditions = nodes.iter().flat_map(|node| {
            node.conditions
                .iter()
                .map(move |condition| ([&*node.id, &*condition.code], 1))
        });
        let help = "1 for each code that the node's agent reports.";
        out.gauge("kctl_node_condition", help, ["node", "code"], conditions)
    }

    fn encode_plugins_on_nodes(&self, out: &mut Writer<'_>) -> fmt::Result {
        let nodes = &self.view.nodes;
        let node_plugins = || {
            nodes.iter().flat_map(|node| {
                node.plugins
                    .iter()
                    .map(move |plugin| (node.id.as_str(), plugin))
            })
        };
        let stages = node_plugins()
            .map(|(node, plugin)| ([node, &*plugin.name, &*plugin.version, &*plugin.stage], 1));
        let help = "Last stage of a plugin that the node has proven.";
        out.gauge(
            "kctl_node_plugin_stage",
            help,
            ["node", "plugin", "version", "stage"],
            stages,
        )?;
        let states =
            node_plugins().map(|(node, plugin)| ([node, &*plugin.name, &*plugin.state], 1));
        let help = "Current state of a plugin on a node.";
        out.gauge(
            "kctl_node_plugin_state",
            help,
            ["node", "plugin", "state"],
            states,
        )?;

        // A counter that begins at 0 lets `increase` see its first errors.
        let running = node_plugins()
            .filter(|(_, plugin)| plugin.stage == Stage::Enabled)
            .map(|(node, plugin)| ([node, &*plugin.name, &*plugin.version], 0));
        let errors = nodes.iter().flat_map(|node| {
            node.errors
                .iter()
                .map(move |error| ([&*node.id, &*error.plugin, &*error.version], error.count))
        });
        let name = "kctl_node_plugin_errors";
        let help = "Uncaught Lua errors of a release on a node.";
        out.metric(
            MetricType::Counter,
            name,
            help,
            ["node", "plugin", "version"],
            sum_by_labels(running.chain(errors)),
        )
    }
}

/// Group, plugin and version for each node that runs another release than the installed one, as it
/// does during an upgrade. Like a plugin's view, this leaves out nodes that are leaving, and
/// ephemeral nodes that are lost.
fn other_releases(view: &StatusView) -> impl Iterator<Item = [&str; 3]> {
    let installed: BTreeMap<_, _> = view
        .plugins
        .iter()
        .map(|plugin| ((&plugin.group, &plugin.name), &plugin.digest))
        .collect();

    let node_plugins = view
        .nodes
        .iter()
        .filter(|node| node.leaving.is_none() && !(node.ephemeral && node.state == NodeState::Lost))
        .flat_map(|node| node.plugins.iter().map(move |plugin| (&node.group, plugin)));
    let others = node_plugins.filter(move |(group, plugin)| {
        plugin.stage == Stage::Enabled
            && installed
                .get(&(*group, &plugin.name))
                .is_some_and(|digest| **digest != plugin.digest)
    });
    others.map(|(group, plugin)| [group.as_str(), &*plugin.name, &*plugin.version])
}

/// Adds up the values of samples with equal labels.
fn sum_by_labels<Labels: Ord>(
    samples: impl Iterator<Item = (Labels, u64)>,
) -> BTreeMap<Labels, u64> {
    let mut sums = BTreeMap::new();
    for (labels, value) in samples {
        *sums.entry(labels).or_default() += value;
    }
    sums
}

/// Encodes metrics whose label values are borrowed from the view.
struct Writer<'a>(DescriptorEncoder<'a>);

impl Writer<'_> {
    fn gauge<'v, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        labels: [&str; N],
        samples: impl IntoIterator<Item = ([&'v str; N], u64)>,
    ) -> fmt::Result {
        self.metric(MetricType::Gauge, name, help, labels, samples)
    }

    /// Of samples with equal labels only the last is kept, because Prometheus rejects a whole
    /// scrape with a duplicate.
    fn metric<'v, const N: usize>(
        &mut self,
        kind: MetricType,
        name: &str,
        help: &str,
        labels: [&str; N],
        samples: impl IntoIterator<Item = ([&'v str; N], u64)>,
    ) -> fmt::Result {
        let mut metric = self.0.encode_descriptor(name, help, None, kind)?;
        for (values, value) in BTreeMap::from_iter(samples) {
            let pairs: [_; N] = std::array::from_fn(|i| (labels[i], values[i]));
            let mut sample = metric.encode_family(&pairs)?;
            match kind {
                MetricType::Counter => sample.encode_counter::<NoLabelSet, _, u64>(&value, None)?,
                _ => sample.encode_gauge(&value)?,
            }
        }
        Ok(())
    }
}
