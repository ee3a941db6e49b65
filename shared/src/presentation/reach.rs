//! Where a plugin runs now. The status has what each node last proved, but its Kong may have stopped since, or its agent.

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
        match KongState::parse(&node.kong_state) {
            _ if node.last_seen.is_some() || node.state == NodeState::Unknown => Self::Unknown,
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

/// The nodes that should run a plugin.
#[derive(Clone, Copy, Debug)]
pub struct Reach<'a> {
    pub plugin: &'a PluginView,
    pub running: u32,
    pub down: u32,
    pub unknown: u32,
}

impl<'a> Reach<'a> {
    /// In the order of `plugins`.
    pub fn all(plugins: &'a [PluginView], nodes: &[NodeView]) -> Vec<Self> {
        let has_gone = |node: &NodeView| node.ephemeral && node.state == NodeState::Lost;
        let staying = nodes
            .iter()
            .filter(|node| node.leaving.is_none() && !has_gone(node));
        let doubtful: Vec<_> = staying
            .filter(|node| Serving::of(node) != Serving::Yes)
            .collect();
        plugins
            .iter()
            .map(|plugin| Self::new(plugin, &doubtful))
            .collect()
    }

    fn new(plugin: &'a PluginView, doubtful: &[&NodeView]) -> Self {
        let upgraded = plugin
            .upgrade
            .iter()
            .filter(|release| release.digest != plugin.digest);
        let running = plugin.nodes_enabled + upgraded.map(|release| release.nodes).sum::<u32>();
        let mut reach = Self {
            plugin,
            running,
            down: 0,
            unknown: 0,
        };
        let is_target = |id| plugin.target_nodes.is_empty() || plugin.target_nodes.contains(id);
        let is_meant = |digest: &String| {
            *digest == plugin.digest || plugin.upgrade.iter().any(|r| r.digest == *digest)
        };
        let is_counted = |p: &NodePluginView| {
            p.name == plugin.name && p.stage == Stage::Enabled && is_meant(&p.digest)
        };
        for node in doubtful
            .iter()
            .filter(|node| node.group == plugin.group && is_target(&node.id))
        {
            reach.running = reach
                .running
                .saturating_sub(node.plugins.iter().any(is_counted).into());
            match Serving::of(node) {
                Serving::Down => reach.down += 1,
                _ => reach.unknown += 1,
            }
        }
        reach
    }

    /// Whether a node is known not to run it.
    pub fn is_short(&self) -> bool {
        self.plugin.nodes_total == 0 || self.running + self.unknown < self.plugin.nodes_total
    }

    pub fn is_whole(&self) -> bool {
        !self.is_short() && self.unknown == 0
    }

    /// The plugin's stage, unless one of its nodes is down or does not report.
    pub fn stage(&self) -> &'a str {
        match self {
            Self { down: 1.., .. } => "degraded",
            Self { unknown: 1.., .. } if !self.is_short() => "unknown",
            _ => &self.plugin.stage,
        }
    }

    /// `1 on 0.2.0, 2 on 0.1.0` during an upgrade.
    pub fn versions(&self) -> Option<String> {
        let running = self
            .plugin
            .upgrade
            .iter()
            .filter(|release| release.nodes > 0);
        let each: Vec<_> = running
            .map(|release| format!("{} on {}", release.nodes, release.version))
            .collect();
        (!each.is_empty()).then(|| each.join(", "))
    }

    /// E.g. `1/3 enabled, 1 down, 1 unknown`.
    pub fn count(&self) -> String {
        let total = self.plugin.nodes_total;
        if total > 0 && self.unknown >= total {
            return format!("unknown on all {total}");
        }
        let others = [(self.down, "down"), (self.unknown, "unknown")]
            .into_iter()
            .filter(|(nodes, _)| *nodes > 0);
        let others: String = others
            .map(|(nodes, why)| format!(", {nodes} {why}"))
            .collect();
        self.versions()
            .unwrap_or_else(|| format!("{}/{total} enabled", self.running))
            + &others
    }
}
