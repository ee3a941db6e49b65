//! Turns the reloads and plugin errors that agents count into Prometheus counters for each group.
//! [`Tally::count`] runs on every new status view of the cluster.
//!
//! The plain sum of the agents' counts falls when an agent restarts, a node leaves or the leader
//! changes. Prometheus would take that for a counter reset, and count the whole remaining sum as
//! new. So only the growth between two reports of the same node is added.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::proto::v1::{NodeView, StatusView};
use kctl_protocol::time::Timestamp;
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

fn group_labels(group: &str) -> Labels {
    vec![("group", group.into())]
}

fn plugin_labels(group: &str, plugin: &str) -> Labels {
    vec![("group", group.into()), ("plugin", plugin.into())]
}

/// The counts that a node reported last.
#[derive(Debug, Default)]
struct LastCounts {
    reloads: u64,
    /// By plugin and version. A version stays after an upgrade, because a rollback shows its errors
    /// again.
    errors: BTreeMap<(String, String), u64>,
}

impl LastCounts {
    fn from_report(node: &NodeView) -> Self {
        let mut errors = BTreeMap::new();
        for ((plugin, version), release) in sum_by_release(node) {
            errors.insert((plugin.clone(), version.clone()), release.count);
        }
        Self {
            reloads: node.reloads,
            errors,
        }
    }
}

/// The errors of one release on one node.
#[derive(Default)]
struct ReleaseErrors {
    count: u64,
    /// At least one of the errors still occurs.
    is_ongoing: bool,
}

/// Sums the node's errors by plugin and version.
fn sum_by_release(node: &NodeView) -> BTreeMap<(&String, &String), ReleaseErrors> {
    let mut releases: BTreeMap<_, ReleaseErrors> = BTreeMap::new();
    for error in &node.errors {
        let release = releases.entry((&error.plugin, &error.version)).or_default();
        release.count += error.count;
        release.is_ongoing |= error.ongoing;
    }
    releases
}

/// Compares each status view with the previous one, and adds the growth to the counters.
#[derive(Debug, Default)]
pub(super) struct Tally {
    counters: NodeCounters,
    nodes: BTreeMap<String, LastCounts>,
    /// The labels of the existing series of `kctl_reloads`.
    groups: BTreeSet<Labels>,
    /// The labels of the existing series of `kctl_plugin_errors`.
    plugins: BTreeSet<Labels>,
}

impl Tally {
    pub(super) fn new(counters: NodeCounters) -> Self {
        Self {
            counters,
            ..Self::default()
        }
    }

    pub(super) fn count(&mut self, view: &StatusView) {
        self.update_series(view);

        // Move each node's counts to a new map. That forgets the nodes that have gone.
        let mut counts = BTreeMap::new();
        for node in &view.nodes {
            if let Some((id, mut last)) = self.nodes.remove_entry(&node.id) {
                if is_reporting(node) {
                    self.add_growth(node, &mut last);
                }
                counts.insert(id, last);
            } else if is_reporting(node) {
                // A node's first report only sets the baseline, because its counts may be from
                // before this member started.
                counts.insert(node.id.clone(), LastCounts::from_report(node));
            }
        }
        self.nodes = counts;
    }

    /// Adds the node's reloads and errors since `last` to the counters, and updates `last`.
    fn add_growth(&self, node: &NodeView, last: &mut LastCounts) {
        let reloads = record_growth(&mut last.reloads, node.reloads);
        if reloads > 0 {
            self.counters
                .reloads
                .get_or_create(&group_labels(&node.group))
                .inc_by(reloads);
        }

        for ((plugin, version), ReleaseErrors { count, is_ongoing }) in sum_by_release(node) {
            let key = (plugin.clone(), version.clone());
            let errors = record_growth(last.errors.entry(key).or_default(), count);
            // Count only ongoing errors: a restarted agent finds old ones in Kong's log again.
            if errors > 0 && is_ongoing {
                self.counters
                    .history
                    .add(&node.group, plugin, version, Timestamp::now(), errors);
                self.counters
                    .errors
                    .get_or_create(&plugin_labels(&node.group, plugin))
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
            // Plugins that kctl has not installed get a series too.
            let unmanaged_names = node.found.iter().map(|plugin| &plugin.name);
            let names_with_errors = node.errors.iter().map(|error| &error.plugin);
            let names = unmanaged_names.chain(names_with_errors);
            plugins.extend(names.map(|name| (&node.group, name)));
        }

        let groups = groups
            .into_iter()
            .map(|group| group_labels(group))
            .collect();
        replace_series(&self.counters.reloads, &mut self.groups, groups);
        let plugins = plugins
            .into_iter()
            .map(|(group, plugin)| plugin_labels(group, plugin))
            .collect();
        replace_series(&self.counters.errors, &mut self.plugins, plugins);
    }
}

/// Whether the node's counts are current. An agent that has just connected has a blank report. The
/// report of a silent agent may be old, for example from an earlier term of this leader.
fn is_reporting(node: &NodeView) -> bool {
    let is_report_blank = node.observed_generation == 0;
    // The view has `last_seen` only for a silent agent.
    let is_silent = node.last_seen.is_some();
    !is_report_blank && !is_silent
}

/// Stores `current`, and returns by how much it exceeds the former count. A count falls when its
/// agent restarts.
fn record_growth(last: &mut u64, current: u64) -> u64 {
    let growth = current.saturating_sub(*last);
    *last = current;
    growth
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
        // This creates the series with a count of zero.
        family.get_or_create_owned(labels);
    }
    *existing = wanted;
}

#[cfg(test)]
mod tests {
    use kctl_protocol::proto::v1::{GroupView, PluginErrorView, PluginView};
    use prometheus_client::encoding::EncodeMetric as _;

    use super::*;

    struct Totals {
        reloads: u64,
        errors: u64,
    }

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

        // The rows are successive views. Each has the nodes as `node(id, reloads, errors)`, and the
        // totals of the counters after that view.
        for (case, nodes, expected) in [
            (
                "counts from before the member's start",
                vec![node("a", 5, 100)],
                Totals {
                    reloads: 0,
                    errors: 0,
                },
            ),
            (
                "growth",
                vec![node("a", 6, 110), node("pod", 0, 0)],
                Totals {
                    reloads: 1,
                    errors: 10,
                },
            ),
            (
                "a new leader without reports",
                vec![unreported("a"), unreported("pod")],
                Totals {
                    reloads: 1,
                    errors: 10,
                },
            ),
            (
                "reports to the new leader",
                vec![node("a", 6, 110), node("pod", 1, 3)],
                Totals {
                    reloads: 2,
                    errors: 13,
                },
            ),
            (
                "a node that went",
                vec![node("a", 6, 110)],
                Totals {
                    reloads: 2,
                    errors: 13,
                },
            ),
            (
                "an agent that restarted",
                vec![node("a", 0, 0)],
                Totals {
                    reloads: 2,
                    errors: 13,
                },
            ),
            (
                "errors that it read again",
                vec![old_errors],
                Totals {
                    reloads: 3,
                    errors: 13,
                },
            ),
            (
                "new errors",
                vec![node("a", 1, 42)],
                Totals {
                    reloads: 3,
                    errors: 15,
                },
            ),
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
                .get(&group_labels("eu"))
                .map(|counter| counter.get());
            let errors = tally
                .counters
                .errors
                .get(&plugin_labels("eu", "moody"))
                .map(|counter| counter.get());
            assert_eq!(reloads, Some(expected.reloads), "{case}");
            assert_eq!(errors, Some(expected.errors), "{case}");
        }

        tally.count(&StatusView::default());
        assert!(tally.nodes.is_empty());
        assert!(tally.counters.reloads.is_empty());
        assert!(tally.counters.errors.is_empty());
    }
}
