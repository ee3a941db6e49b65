//! Adds up the reloads and plugin errors that agents count, by group.
//!
//! A plain sum would fall whenever an agent restarts, a node goes or the leader changes, and Prometheus would count all that
//! remains again. So only the growth between two reports of the same node is added.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::proto::v1::{NodeView, StatusView};
use kctl_shared::time::Timestamp;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

use super::error_history::ErrorHistory;

type Labels = Vec<(&'static str, String)>;

#[derive(Clone, Debug, Default)]
pub(super) struct NodeCounters {
    reloads: Family<Labels, Counter>,
    errors: Family<Labels, Counter>,
    pub(super) history: ErrorHistory,
}

impl NodeCounters {
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register(
            "kctl_reloads",
            "Reloads and restarts of Kong by agents",
            self.reloads.clone(),
        );
        registry.register(
            "kctl_plugin_errors",
            "Uncaught Lua errors of a plugin",
            self.errors.clone(),
        );
    }
}

fn of_group(group: &str) -> Labels {
    vec![("group", group.into())]
}

fn of_plugin(group: &str, plugin: &str) -> Labels {
    vec![("group", group.into()), ("plugin", plugin.into())]
}

/// The counts that a node reported last.
#[derive(Debug, Default)]
struct Reported {
    reloads: u64,
    /// By plugin and version. A version stays after an upgrade, because a rollback shows its errors again.
    errors: BTreeMap<(String, String), u64>,
}

/// Feeds the counters from one view after the other.
#[derive(Debug)]
pub(super) struct Tally {
    counters: NodeCounters,
    nodes: BTreeMap<String, Reported>,
    /// The series that exist.
    groups: BTreeSet<Labels>,
    plugins: BTreeSet<Labels>,
}

impl Tally {
    pub(super) fn new(counters: NodeCounters) -> Self {
        Self {
            counters,
            nodes: BTreeMap::new(),
            groups: BTreeSet::new(),
            plugins: BTreeSet::new(),
        }
    }

    pub(super) fn count(&mut self, view: &StatusView) {
        self.update_series(view);

        let mut before = std::mem::take(&mut self.nodes);
        for node in &view.nodes {
            let reports = is_reporting(node);
            let (id, mut last, is_first) = match before.remove_entry(&node.id) {
                Some((id, last)) => (id, last, false),
                None if reports => (node.id.clone(), Reported::default(), true),
                None => continue,
            };
            if reports {
                self.count_node(node, &mut last, is_first);
            }
            self.nodes.insert(id, last);
        }
    }

    /// The first report of a node adds nothing, because its counts may be older than this member.
    fn count_node(&self, node: &NodeView, last: &mut Reported, is_first: bool) {
        let reloads = growth(&mut last.reloads, node.reloads);
        if reloads > 0 && !is_first {
            self.counters
                .reloads
                .get_or_create(&of_group(&node.group))
                .inc_by(reloads);
        }

        let mut releases: BTreeMap<_, (u64, bool)> = BTreeMap::new();
        for error in &node.errors {
            let (count, ongoing) = releases.entry((&error.plugin, &error.version)).or_default();
            *count += error.count;
            *ongoing |= error.ongoing;
        }
        for ((plugin, version), (count, ongoing)) in releases {
            let errors = growth(
                last.errors
                    .entry((plugin.clone(), version.clone()))
                    .or_default(),
                count,
            );
            // An agent that restarts finds old errors in Kong's log again.
            if errors > 0 && ongoing && !is_first {
                self.counters
                    .history
                    .add(&node.group, plugin, version, Timestamp::now(), errors);
                self.counters
                    .errors
                    .get_or_create(&of_plugin(&node.group, plugin))
                    .inc_by(errors);
            }
        }
    }

    /// Gives each group and plugin of the view a series, and removes those of others.
    fn update_series(&mut self, view: &StatusView) {
        let mut groups: BTreeSet<_> = view.groups.iter().map(|group| &group.name).collect();
        let mut plugins: BTreeSet<_> = view
            .plugins
            .iter()
            .map(|plugin| (&plugin.group, &plugin.name))
            .collect();
        for node in view.nodes.iter().filter(|node| is_reporting(node)) {
            groups.insert(&node.group);
            let names = node
                .found
                .iter()
                .map(|found| &found.name)
                .chain(node.errors.iter().map(|e| &e.plugin));
            plugins.extend(names.map(|name| (&node.group, name)));
        }

        let groups = groups.into_iter().map(|group| of_group(group)).collect();
        replace_series(&self.counters.reloads, &mut self.groups, groups);
        let plugins = plugins
            .into_iter()
            .map(|(group, plugin)| of_plugin(group, plugin))
            .collect();
        replace_series(&self.counters.errors, &mut self.plugins, plugins);
    }
}

/// Whether the node's counts are current. An agent that has just connected has a blank report, and a member that leads again
/// may still have reports from its former term.
fn is_reporting(node: &NodeView) -> bool {
    node.observed_generation > 0 && node.last_seen.is_none()
}

/// Stores `now`, and returns by how much it exceeds the former count. A count falls when its agent restarts.
fn growth(last: &mut u64, now: u64) -> u64 {
    now.saturating_sub(std::mem::replace(last, now))
}

fn replace_series(
    family: &Family<Labels, Counter>,
    existing: &mut BTreeSet<Labels>,
    wanted: BTreeSet<Labels>,
) {
    for labels in existing.difference(&wanted) {
        family.remove(labels);
    }
    for labels in wanted.difference(existing) {
        family.get_or_create_owned(labels);
    }
    *existing = wanted;
}

#[cfg(test)]
mod tests {
    use kctl_shared::proto::v1::{GroupView, PluginErrorView, PluginView};
    use prometheus_client::encoding::EncodeMetric as _;

    use super::*;

    fn unreported(id: &str) -> NodeView {
        NodeView {
            id: id.into(),
            group: "eu".into(),
            kong_state: "unknown".into(),
            ..NodeView::default()
        }
    }

    fn node(id: &str, reloads: u64, errors: u64) -> NodeView {
        let error = PluginErrorView {
            plugin: "moody".into(),
            count: errors,
            ongoing: true,
            ..Default::default()
        };
        NodeView {
            observed_generation: 1,
            reloads,
            errors: vec![error],
            ..unreported(id)
        }
    }

    #[test]
    fn each_reload_and_error_counts_once() {
        let mut tally = Tally::new(NodeCounters::default());
        let mut old_errors = node("a", 1, 40);
        old_errors.errors[0].ongoing = false;

        for (what, nodes, expected) in [
            (
                "counts from before the member's start",
                vec![node("a", 5, 100)],
                (0, 0),
            ),
            (
                "growth",
                vec![node("a", 6, 110), node("pod", 0, 0)],
                (1, 10),
            ),
            (
                "a new leader without reports",
                vec![unreported("a"), unreported("pod")],
                (1, 10),
            ),
            (
                "reports to the new leader",
                vec![node("a", 6, 110), node("pod", 1, 3)],
                (2, 13),
            ),
            ("a node that went", vec![node("a", 6, 110)], (2, 13)),
            ("an agent that restarted", vec![node("a", 0, 0)], (2, 13)),
            ("errors that it read again", vec![old_errors], (3, 13)),
            ("new errors", vec![node("a", 1, 42)], (3, 15)),
        ] {
            let groups = vec![GroupView {
                name: "eu".into(),
                ..Default::default()
            }];
            let plugins = vec![PluginView {
                name: "moody".into(),
                group: "eu".into(),
                ..Default::default()
            }];
            tally.count(&StatusView {
                nodes,
                groups,
                plugins,
                ..Default::default()
            });
            let reloads = tally
                .counters
                .reloads
                .get(&of_group("eu"))
                .map(|counter| counter.get());
            let errors = tally
                .counters
                .errors
                .get(&of_plugin("eu", "moody"))
                .map(|counter| counter.get());
            assert_eq!(reloads.zip(errors), Some(expected), "{what}");
        }

        tally.count(&StatusView::default());
        assert!(tally.nodes.is_empty());
        assert!(tally.counters.reloads.is_empty());
        assert!(tally.counters.errors.is_empty());
    }
}
