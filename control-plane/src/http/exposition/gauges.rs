//! The metrics that follow from one view. Every member reports the whole fleet, so a sum over members counts nodes twice.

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

/// States that are exported even if no node has them, so that an alert can tell 0 from missing data.
const NODE_STATES: &[NodeState; 4] = &[
    NodeState::Live,
    NodeState::Suspect,
    NodeState::Lost,
    NodeState::Unknown,
];
const LIVE_PHASES: [&str; 4] = ["Pending", "Progressing", "Paused", "RollingBack"];

#[derive(Debug)]
pub(super) struct Scrape {
    pub view: Arc<StatusView>,
    pub member: Gauges,
    pub version: &'static str,
    pub event_streams: u64,
    pub now: Timestamp,
    pub per_node: bool,
}

impl Collector for Scrape {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let out = &mut Writer(encoder);
        self.member(out)?;
        self.cluster(out)?;
        self.plugins(out)?;
        self.operations(out)?;
        if self.per_node {
            self.nodes(out)?;
            self.plugins_on_nodes(out)?;
        }
        Ok(())
    }
}

impl Scrape {
    fn member(&self, out: &mut Writer<'_>) -> fmt::Result {
        out.gauge(
            "kctl_build_info",
            "Version of the member.",
            ["version"],
            [([self.version], 1)],
        )?;
        let Gauges {
            term,
            leads,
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

    fn cluster(&self, out: &mut Writer<'_>) -> fmt::Result {
        let view = &self.view;
        let members = view
            .cluster
            .iter()
            .flat_map(|c| &c.members)
            .map(|m| ([m.state.as_str()], 1));
        out.gauge(
            "kctl_members",
            "Control plane members by state.",
            ["state"],
            summed(members),
        )?;
        let always = NODE_STATES.iter().map(|state| ([state.as_str()], 0));
        let states = always.chain(view.nodes.iter().map(|n| ([n.state.as_str()], 1)));
        out.gauge(
            "kctl_nodes",
            "Nodes by state of their agent.",
            ["state"],
            summed(states),
        )?;

        let codes = view
            .cluster
            .iter()
            .flat_map(|c| &c.conditions)
            .map(|c| ([c.code.as_str()], 1));
        let help = "Warnings about members, the authority and tokens.";
        out.gauge("kctl_cluster_conditions", help, ["code"], summed(codes))?;
        let problems = view
            .attention
            .iter()
            .map(|a| ([&*a.severity, &*a.code], a.nodes.len().max(1) as u64));
        let help = "Problems that kctl status lists; one for each node that has it.";
        out.gauge(
            "kctl_problems",
            help,
            ["severity", "code"],
            summed(problems),
        )?;

        let of_cluster = view
            .cluster
            .iter()
            .flat_map(|c| &c.expiries)
            .map(|e| ([&*e.kind, &*e.subject], e.expires_at));
        let of_nodes = view
            .nodes
            .iter()
            .filter(|_| self.per_node)
            .map(|n| (["node", &*n.id], n.certificate_expires_at));
        let times = of_cluster
            .chain(of_nodes)
            .filter_map(|(labels, at)| Some((labels, u64::try_from(at?.seconds).ok()?)));
        let help = "When a certificate, the authority or a token expires.";
        out.gauge(
            "kctl_expiry_timestamp_seconds",
            help,
            ["kind", "subject"],
            times,
        )
    }

    fn plugins(&self, out: &mut Writer<'_>) -> fmt::Result {
        let labels = ["group", "plugin", "version"];
        let installed = || {
            self.view
                .plugins
                .iter()
                .map(|p| ([&*p.group, &*p.name, &*p.version], p))
        };

        let enabled = installed().map(|(labels, p)| (labels, p.nodes_enabled.into()));
        let enabled = summed(enabled.chain(other_releases(&self.view).map(|labels| (labels, 1))));
        let help = "Nodes that have proven that Kong loaded the plugin.";
        out.gauge("kctl_plugin_nodes_enabled", help, labels, enabled)?;
        let total = installed().map(|(labels, p)| (labels, p.nodes_total.into()));
        out.gauge(
            "kctl_plugin_nodes",
            "Nodes that should have the plugin.",
            labels,
            total,
        )
    }

    fn operations(&self, out: &mut Writer<'_>) -> fmt::Result {
        let running = || {
            self.view
                .operations
                .iter()
                .filter(|o| o.finished_at.is_none())
        };
        let always = LIVE_PHASES.into_iter().map(|phase| ([phase], 0));
        let phases = always.chain(running().map(|o| ([o.phase.as_str()], 1)));
        out.gauge(
            "kctl_operations",
            "Running operations by phase.",
            ["phase"],
            summed(phases),
        )?;

        let stalls = running().flat_map(|o| {
            let seconds = stall::since(o).map_or(0, |since| self.now.since(since) / 1000);
            o.plugins
                .iter()
                .map(move |plugin| ([&*o.id, &*o.group, plugin.as_str()], seconds))
        });
        let help =
            "Time since the last progress of a running operation; 0 while it waits as planned.";
        out.gauge(
            "kctl_operation_stalled_seconds",
            help,
            ["operation", "group", "plugin"],
            stalls,
        )?;

        let waits = running().flat_map(|o| o.waiting_on.iter().map(move |w| (o, w)));
        let waits = waits.filter(|(_, w)| self.per_node || w.node.is_empty());
        let waits = waits.map(|(o, w)| ([&*o.id, &*w.node, &*w.reason], 1));
        let help = "1 for each reason why an operation waits.";
        out.gauge(
            "kctl_operation_waiting",
            help,
            ["operation", "node", "reason"],
            waits,
        )
    }

    fn nodes(&self, out: &mut Writer<'_>) -> fmt::Result {
        let nodes = &self.view.nodes;
        let each =
            |value: fn(&NodeView) -> u64| nodes.iter().map(move |n| ([n.id.as_str()], value(n)));
        let help = "1 if the node's Kong is ready for requests.";
        out.gauge("kctl_node_ready", help, ["node"], each(|n| n.ready.into()))?;
        let help = "Kong workers that still run an earlier configuration.";
        out.gauge(
            "kctl_node_old_workers",
            help,
            ["node"],
            each(|n| n.old_workers.into()),
        )?;
        let help = "Generation of the spec that the node last reported on.";
        out.gauge(
            "kctl_node_observed_generation",
            help,
            ["node"],
            each(|n| n.observed_generation),
        )?;

        let conditions = nodes
            .iter()
            .flat_map(|n| n.conditions.iter().map(move |c| ([&*n.id, &*c.code], 1)));
        let help = "1 for each code that the node's agent reports.";
        out.gauge("kctl_node_condition", help, ["node", "code"], conditions)
    }

    fn plugins_on_nodes(&self, out: &mut Writer<'_>) -> fmt::Result {
        let nodes = &self.view.nodes;
        let placed = || {
            nodes
                .iter()
                .flat_map(|n| n.plugins.iter().map(move |p| (n.id.as_str(), p)))
        };
        let stages = placed().map(|(node, p)| ([node, &*p.name, &*p.version, &*p.stage], 1));
        let help = "Last stage of a plugin that the node has proven.";
        out.gauge(
            "kctl_node_plugin_stage",
            help,
            ["node", "plugin", "version", "stage"],
            stages,
        )?;
        let states = placed().map(|(node, p)| ([node, &*p.name, &*p.state], 1));
        let help = "Current state of a plugin on a node.";
        out.gauge(
            "kctl_node_plugin_state",
            help,
            ["node", "plugin", "state"],
            states,
        )?;

        // A counter that begins at 0 lets `increase` see its first errors.
        let running = placed()
            .filter(|(_, p)| p.stage == Stage::Enabled)
            .map(|(node, p)| ([node, &*p.name, &*p.version], 0));
        let errors = nodes.iter().flat_map(|n| {
            n.errors
                .iter()
                .map(move |e| ([&*n.id, &*e.plugin, &*e.version], e.count))
        });
        let name = "kctl_node_plugin_errors";
        let help = "Uncaught Lua errors of a release on a node.";
        out.metric(
            MetricType::Counter,
            name,
            help,
            ["node", "plugin", "version"],
            summed(running.chain(errors)),
        )
    }
}

/// Group, plugin and version for each node that runs another release than the installed one, as it does during an upgrade.
/// Like a plugin's view, this leaves out nodes that are leaving, and ephemeral nodes that are lost.
fn other_releases(view: &StatusView) -> impl Iterator<Item = [&str; 3]> {
    let installed: BTreeMap<_, _> = view
        .plugins
        .iter()
        .map(|p| ((&p.group, &p.name), &p.digest))
        .collect();
    let stays = |n: &&NodeView| n.leaving.is_none() && !(n.ephemeral && n.state == NodeState::Lost);

    let placed = view
        .nodes
        .iter()
        .filter(stays)
        .flat_map(|n| n.plugins.iter().map(move |p| (&n.group, p)));
    let others = placed.filter(move |(group, p)| {
        p.stage == Stage::Enabled
            && installed
                .get(&(*group, &p.name))
                .is_some_and(|digest| **digest != p.digest)
    });
    others.map(|(group, p)| [group.as_str(), &*p.name, &*p.version])
}

/// Adds up the values of samples with equal labels.
fn summed<Labels: Ord>(samples: impl Iterator<Item = (Labels, u64)>) -> BTreeMap<Labels, u64> {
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

    /// Of samples with equal labels only the last is kept, because Prometheus rejects a whole scrape with a duplicate.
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
