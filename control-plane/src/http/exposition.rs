//! `/metrics`: Prometheus text format 0.0.4, rendered for each scrape.
//!
//! Every member reports the whole fleet, so adding up several members counts nodes twice. Only `kctl_raft_*` and
//! `kctl_http_event_streams` describe the member itself. Sum over one instance, e.g.
//! `… and on (instance) kctl_raft_leader == 1`.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use kctl_shared::node_state::NodeState;
use kctl_shared::proto::v1::{PluginView, StatusView};

use super::{Context, Gauges, events};

const MEDIA: &str = "text/plain; version=0.0.4; charset=utf-8";
/// States that are exported even if no node has them.
const NODE_STATES: &[NodeState; 4] =
    &[NodeState::Live, NodeState::Suspect, NodeState::Lost, NodeState::Unknown];
const LIVE_PHASES: [&str; 4] = ["Pending", "Progressing", "Paused", "RollingBack"];

pub(super) async fn show(State(shared): Context) -> Response {
    let view = shared.state.views.borrow().clone();
    let mut text = Exposition::default();
    text.gauge("kctl_build_info", "Version of the member.", [(vec![("version", shared.state.version)], 1)]);
    member(&mut text, (shared.state.gauges)());
    let open = (events::MAX_STREAMS - shared.streams.available_permits()) as u64;
    text.gauge("kctl_http_event_streams", "Open event streams on this member.", [(vec![], open)]);
    fleet(&mut text, &view);
    expiries(&mut text, &view);
    plugins(&mut text, &view);
    errors(&mut text, &view);
    operations(&mut text, &view);
    ([(header::CONTENT_TYPE, MEDIA)], text.0).into_response()
}

fn member(text: &mut Exposition, gauges: Gauges) {
    text.gauge("kctl_raft_term", "Current Raft term of this member.", [(vec![], gauges.term)]);
    text.gauge("kctl_raft_leader", "1 if this member is the leader.", [(vec![], u64::from(gauges.leads))]);
    text.gauge(
        "kctl_raft_applied_index",
        "Last log index that this member applied.",
        [(vec![], gauges.applied_index)],
    );
}

fn fleet(text: &mut Exposition, view: &StatusView) {
    let members = view.cluster.iter().flat_map(|c| &c.members).map(|m| m.state.as_str());
    text.gauge("kctl_members", "Control plane members by state.", counted("state", &[], members));
    let states = view.nodes.iter().map(|n| n.state.as_str());
    let always = NODE_STATES.each_ref().map(NodeState::as_str);
    text.gauge("kctl_nodes", "Nodes by state of their agent.", counted("state", &always, states));
    let ready = view.nodes.iter().map(|n| (vec![("node", n.id.as_str())], u64::from(n.ready)));
    text.gauge("kctl_node_ready", "1 if the node's Kong is ready for requests.", ready);
    let old = view.nodes.iter().map(|n| (vec![("node", n.id.as_str())], u64::from(n.old_workers)));
    text.gauge("kctl_node_old_workers", "Kong workers that still run an earlier configuration.", old);
    let generations = view.nodes.iter().map(|n| (vec![("node", n.id.as_str())], n.observed_generation));
    text.gauge(
        "kctl_node_observed_generation",
        "Generation of the spec that the node last reported on.",
        generations,
    );
    let conditions = view.nodes.iter().flat_map(|n| n.conditions.iter().map(move |c| (n, c)));
    let conditions = conditions.map(|(n, c)| (vec![("node", n.id.as_str()), ("code", &c.code)], 1));
    text.gauge("kctl_node_condition", "1 for each code that the node's agent reports.", conditions);
}

fn expiries(text: &mut Exposition, view: &StatusView) {
    let of_cluster =
        view.cluster.iter().flat_map(|c| &c.expiries).map(|e| (e.kind.as_str(), &e.subject, e.expires_at));
    let of_nodes = view.nodes.iter().map(|n| ("node", &n.id, n.certificate_expires_at));
    let times = of_cluster.chain(of_nodes).filter_map(|(kind, subject, at)| {
        Some((vec![("kind", kind), ("subject", subject.as_str())], u64::try_from(at?.seconds).ok()?))
    });
    text.gauge(
        "kctl_expiry_timestamp_seconds",
        "When a certificate, the authority or a token expires.",
        times,
    );

    let codes = view.cluster.iter().flat_map(|c| &c.conditions).map(|c| c.code.as_str());
    text.gauge(
        "kctl_cluster_conditions",
        "Warnings about members, the authority and tokens.",
        counted("code", &[], codes),
    );
}

fn plugins(text: &mut Exposition, view: &StatusView) {
    let placed = || view.nodes.iter().flat_map(|n| n.plugins.iter().map(move |p| (n, p)));
    let stages = placed().map(|(n, p)| {
        (vec![("node", n.id.as_str()), ("plugin", &p.name), ("version", &p.version), ("stage", &p.stage)], 1)
    });
    text.gauge("kctl_node_plugin_stage", "Last stage of a plugin that the node has proven.", stages);
    let states =
        placed().map(|(n, p)| (vec![("node", n.id.as_str()), ("plugin", &p.name), ("state", &p.state)], 1));
    text.gauge("kctl_node_plugin_state", "Current state of a plugin on a node.", states);
    let enabled = view.plugins.iter().map(|p| (labels_of(p), u64::from(p.nodes_enabled)));
    text.gauge("kctl_plugin_nodes_enabled", "Nodes that have proven that Kong loaded the plugin.", enabled);
    let total = view.plugins.iter().map(|p| (labels_of(p), u64::from(p.nodes_total)));
    text.gauge("kctl_plugin_nodes", "Nodes that should have the plugin.", total);
}

fn errors(text: &mut Exposition, view: &StatusView) {
    let mut counts: BTreeMap<Labels<'_>, u64> = BTreeMap::new();
    for node in &view.nodes {
        // A counter that begins at 0 lets `increase` see its first errors.
        let running = node.plugins.iter().filter(|p| p.stage == "Enabled").map(|p| (&p.name, &p.version, 0));
        for (plugin, version, count) in
            running.chain(node.errors.iter().map(|e| (&e.plugin, &e.version, e.count)))
        {
            *counts.entry(vec![("node", &node.id), ("plugin", plugin), ("version", version)]).or_default() +=
                count;
        }
    }
    text.metric(
        "counter",
        "kctl_node_plugin_errors_total",
        "Uncaught Lua errors of a release on a node.",
        counts,
    );
}

fn labels_of(plugin: &PluginView) -> Labels<'_> {
    vec![("group", &plugin.group), ("plugin", &plugin.name), ("version", &plugin.version)]
}

fn operations(text: &mut Exposition, view: &StatusView) {
    let running = || view.operations.iter().filter(|o| o.finished_at.is_none());
    let phases = running().map(|o| o.phase.as_str());
    text.gauge("kctl_operations", "Running operations by phase.", counted("phase", &LIVE_PHASES, phases));
    let waits = running().flat_map(|o| o.waiting_on.iter().map(move |w| (o, w)));
    let waits =
        waits.map(|(o, w)| (vec![("operation", o.id.as_str()), ("node", &w.node), ("reason", &w.reason)], 1));
    text.gauge("kctl_operation_waiting", "1 for each reason why an operation waits.", waits);
}

type Labels<'a> = Vec<(&'static str, &'a str)>;

/// Counts each word. Words in `known` are reported even with 0, so that an alert can tell 0 from missing data.
fn counted<'a>(
    label: &'static str,
    known: &[&'a str],
    words: impl Iterator<Item = &'a str>,
) -> impl Iterator<Item = (Labels<'a>, u64)> {
    let mut counts: BTreeMap<&str, u64> = known.iter().map(|w| (*w, 0)).collect();
    for word in words {
        *counts.entry(word).or_default() += 1;
    }
    counts.into_iter().map(move |(word, n)| (vec![(label, word)], n))
}

#[derive(Default)]
struct Exposition(String);

impl Exposition {
    fn gauge<'a>(&mut self, name: &str, help: &str, samples: impl IntoIterator<Item = (Labels<'a>, u64)>) {
        self.metric("gauge", name, help, samples);
    }

    /// Writes one metric. Of samples with equal labels only the last is kept, because Prometheus rejects a whole scrape
    /// with a duplicate.
    fn metric<'a>(
        &mut self,
        kind: &str,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = (Labels<'a>, u64)>,
    ) {
        // Writing to a String cannot fail.
        let _ = write!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}\n");
        for (labels, value) in samples.into_iter().collect::<BTreeMap<_, _>>() {
            self.0.push_str(name);
            for (i, (label, text)) in labels.iter().enumerate() {
                let _ = write!(self.0, "{}{label}=\"{}\"", if i == 0 { '{' } else { ',' }, escaped(text));
            }
            let _ = writeln!(self.0, "{} {value}", if labels.is_empty() { "" } else { "}" });
        }
    }
}

fn escaped(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}
