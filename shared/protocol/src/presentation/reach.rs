//! Counts the nodes on which a plugin runs right now.
//!
//! The cluster's status counts a node once its agent has verified that Kong loaded the plugin. That
//! Kong or agent may have stopped since. [`NodeReach`] corrects the count for display: it moves
//! such nodes from `running` to `down` or `unknown`.
//!
//! During an upgrade, `plugin.upgrade` has two entries: the new release and the former one, each
//! with its number of nodes. Otherwise it is empty.

use crate::node_state::NodeState;
use crate::proto::v1::{NodePluginView, NodeView, PluginView};
use crate::spec::{KongState, Stage, StepWord};

/// Whether a node serves requests with the plugins that it last proved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Serving {
    Yes,
    Down,
    /// Its agent does not report to the present leader, or there is no leader.
    Unknown,
}

impl Serving {
    fn of(node: &NodeView) -> Self {
        // A view has `last_seen` only for a node that has stopped reporting.
        if node.last_seen.is_some() || node.state == NodeState::Unknown {
            return Self::Unknown;
        }
        match KongState::parse(&node.kong_state) {
            Some(KongState::Running) => Self::Yes,
            Some(KongState::Down | KongState::Stopped) => Self::Down,
            _ => Self::Unknown,
        }
    }
}

/// The state of a plugin on a node. No plugin is healthy in a Kong that does not run.
pub fn state_on<'a>(node: &NodeView, plugin: &'a NodePluginView) -> &'a str {
    match Serving::of(node) {
        Serving::Down if plugin.state == StepWord::Healthy => "down",
        Serving::Unknown if plugin.state == StepWord::Healthy => "unknown",
        _ => &plugin.state,
    }
}

/// How many of the nodes that should run a plugin do so, are down, or do not report.
#[derive(Clone, Copy, Debug)]
pub struct NodeReach<'a> {
    pub plugin: &'a PluginView,
    pub running: u32,
    pub down: u32,
    pub unknown: u32,
    /// For each entry of `plugin.upgrade`, in its order: how many of its nodes are down or unknown.
    not_serving: [u32; 2],
}

impl<'a> NodeReach<'a> {
    /// Counts the nodes of each plugin, in the order of `plugins`.
    pub fn all(plugins: &'a [PluginView], nodes: &[NodeView]) -> Vec<Self> {
        let down_or_unknown: Vec<_> = nodes
            .iter()
            .filter(|node| !is_departing(node) && Serving::of(node) != Serving::Yes)
            .collect();
        plugins
            .iter()
            .map(|plugin| Self::new(plugin, &down_or_unknown))
            .collect()
    }

    fn new(plugin: &'a PluginView, down_or_unknown: &[&NodeView]) -> Self {
        let mut reach = Self {
            plugin,
            running: count_proved_nodes(plugin),
            down: 0,
            unknown: 0,
            not_serving: [0; 2],
        };

        for node in down_or_unknown
            .iter()
            .filter(|node| is_target(plugin, node))
        {
            if let Some(digest) = find_counted_release(plugin, node) {
                reach.discount_node(digest);
            }
            match Serving::of(node) {
                Serving::Down => reach.down += 1,
                _ => reach.unknown += 1,
            }
        }
        reach
    }

    /// Stops counting a node that has proved the release `digest`, but may no longer run it.
    fn discount_node(&mut self, digest: &str) {
        self.running = self.running.saturating_sub(1);
        for (release, count) in self.plugin.upgrade.iter().zip(&mut self.not_serving) {
            *count += u32::from(release.digest == digest);
        }
    }

    /// Whether the plugin has no nodes, or one of them is known not to run it.
    pub fn is_missing_somewhere(&self) -> bool {
        self.plugin.nodes_total == 0 || self.running + self.unknown < self.plugin.nodes_total
    }

    /// Whether all its nodes are known to run the plugin.
    pub fn is_running_everywhere(&self) -> bool {
        !self.is_missing_somewhere() && self.unknown == 0
    }

    /// The stage to show. It is `throwing` if the plugin throws on a node, `degraded` if a node is
    /// down, and `unknown` if only nodes that do not report may lack the plugin. Otherwise it is
    /// the plugin's own stage, such as `Enabled`.
    pub fn stage(&self) -> &'a str {
        if self.plugin.throwing > 0 {
            "throwing"
        } else if self.down > 0 {
            "degraded"
        } else if self.unknown > 0 && !self.is_missing_somewhere() {
            "unknown"
        } else {
            &self.plugin.stage
        }
    }

    /// `1 on 0.2.0, 2 on 0.1.0` during an upgrade.
    pub fn versions(&self) -> Option<String> {
        let mut counts = Vec::new();
        for (release, not_serving) in self.plugin.upgrade.iter().zip(self.not_serving) {
            let serving = release.nodes.saturating_sub(not_serving);
            if serving > 0 {
                counts.push(format!("{serving} on {}", release.version));
            }
        }
        (!counts.is_empty()).then(|| counts.join(", "))
    }

    /// E.g. `1/3 enabled, 1 down, 1 unknown`.
    pub fn count(&self) -> String {
        let total = self.plugin.nodes_total;
        if total > 0 && self.unknown >= total {
            return format!("unknown on all {total}");
        }

        let mut text = self
            .versions()
            .unwrap_or_else(|| format!("{}/{total} enabled", self.running));
        if self.down > 0 {
            text += &format!(", {} down", self.down);
        }
        if self.unknown > 0 {
            text += &format!(", {} unknown", self.unknown);
        }
        text
    }
}

/// How many nodes have proved any release of the plugin. `nodes_enabled` counts only the release
/// `plugin.digest`. During an upgrade, `plugin.upgrade` has the counts of the other releases too.
fn count_proved_nodes(plugin: &PluginView) -> u32 {
    let other_releases = plugin
        .upgrade
        .iter()
        .filter(|release| release.digest != plugin.digest);
    plugin.nodes_enabled + other_releases.map(|release| release.nodes).sum::<u32>()
}

/// Whether the node is being decommissioned, or is ephemeral and has gone.
pub fn is_departing(node: &NodeView) -> bool {
    node.leaving.is_some() || (node.ephemeral && node.state == NodeState::Lost)
}

/// Whether the node should run the plugin. A plugin without target nodes is for its whole group.
fn is_target(plugin: &PluginView, node: &NodeView) -> bool {
    node.group == plugin.group
        && (plugin.target_nodes.is_empty() || plugin.target_nodes.contains(&node.id))
}

/// The digest of the release under which [`count_proved_nodes`] has counted the node, if it has.
fn find_counted_release<'a>(plugin: &PluginView, node: &'a NodeView) -> Option<&'a str> {
    node.plugins
        .iter()
        .filter(|on_node| on_node.name == plugin.name && on_node.stage == Stage::Enabled)
        .map(|on_node| on_node.digest.as_str())
        .find(|digest| has_release(plugin, digest))
}

fn has_release(plugin: &PluginView, digest: &str) -> bool {
    plugin.digest == digest
        || plugin
            .upgrade
            .iter()
            .any(|release| release.digest == digest)
}
