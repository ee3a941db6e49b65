//! Summary of the cluster: four tiles, one sentence for screen readers and the title of the browser
//! tab.
//!
//! `view.attention` lists the cluster's problems, worst first. No tile is green while that list
//! contains an error.

use std::collections::BTreeSet;

use kctl_protocol::attention::would_restart;
use kctl_protocol::codes::Code;
use kctl_protocol::member_state::MemberState;
use kctl_protocol::node_state::NodeState;
use kctl_protocol::operation::Phase;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::{AttentionView, OperationView, StatusView};
use kctl_protocol::reach::NodeReach;
use kctl_protocol::report::ReportLine;
use kctl_protocol::report::status::list_causes;

use super::attention::severity_badge;
use super::badge::{self, Tone};
use super::frame::clip;
use kctl_protocol::suggestion::before_commands;

#[derive(Debug)]
pub(super) struct Summary {
    pub tiles: Vec<Tile>,
    pub sentence: String,
    pub title: String,
}

#[derive(Debug)]
pub(super) struct Tile {
    pub label: &'static str,
    pub value: String,
    pub note: String,
    pub tone: Tone,
    pub symbol: &'static str,
    /// The page with the details.
    pub address: &'static str,
}

impl Summary {
    pub fn new(view: &StatusView) -> Self {
        let mut tiles = vec![
            members_tile(view),
            nodes_tile(view),
            plugins_tile(view),
            operations_tile(view),
        ];
        if view.attention.iter().any(AttentionView::is_error) {
            for tile in tiles.iter_mut().filter(|tile| tile.tone == Tone::Good) {
                tile.tone = Tone::Idle;
            }
        }

        let mut sentences = Vec::new();
        // The sentence begins with the worst problem, without the commands that fix it.
        for cause in list_causes(view.attention.first(), &[]) {
            for ReportLine { mark, text, .. } in cause.to_report().results {
                sentences.push(format!("{mark} {}", clip(before_commands(&text))));
            }
        }
        for tile in &tiles {
            sentences.push(format!("{}: {}, {}.", tile.label, tile.value, tile.note));
        }
        Self {
            sentence: sentences.join(" "),
            title: tab_title(view, &tiles),
            tiles,
        }
    }
}

/// Names the worst problem, or else the worst tile, or else a running operation.
fn tab_title(view: &StatusView, tiles: &[Tile]) -> String {
    if let Some(problem) = view.attention.first() {
        return short_headline(view, problem);
    }
    for tone in [Tone::Bad, Tone::Warn] {
        if let Some(tile) = tiles.iter().find(|tile| tile.tone == tone) {
            return format!("{} {}: {}", tile.symbol, tile.label, tile.note);
        }
    }
    match view.running_operations().next() {
        Some(operation) => format!("◐ {}", operation_title(operation)),
        None => "✔ no problems".into(),
    }
}

/// What fits into a tab, e.g. `✖ DISK_FULL on 2 nodes` or `▲ upgrade rate-guard 1.2.0 waits`.
fn short_headline(view: &StatusView, problem: &AttentionView) -> String {
    let waiting = if problem.code == Code::OPERATION_WAITING {
        view.running_operations()
            .find(|operation| operation.id == problem.subject)
    } else {
        None
    };
    let words = match (waiting, problem.nodes.as_slice()) {
        (Some(operation), _) => format!("{} waits", operation_title(operation)),
        (None, []) => problem.code.clone(),
        (None, [node]) => format!("{} on {node}", problem.code),
        (None, nodes) => format!("{} on {}", problem.code, plural::count(nodes.len(), "node")),
    };
    format!("{} {words}", severity_badge(problem).symbol)
}

/// E.g. `install rate-guard 1.2.0`.
pub(super) fn operation_title(operation: &OperationView) -> String {
    format!(
        "{} {} {}",
        operation.verb(),
        operation.plugins.join(", "),
        operation.version
    )
    .trim_end()
    .to_owned()
}

// The colour and the symbol of a tile.
const GOOD: (Tone, &str) = (Tone::Good, "✔");
const WARN: (Tone, &str) = (Tone::Warn, "▲");
const BAD: (Tone, &str) = (Tone::Bad, "✖");
const BUSY: (Tone, &str) = (Tone::Busy, "◐");
const IDLE: (Tone, &str) = (Tone::Idle, "–");

fn members_tile(view: &StatusView) -> Tile {
    let members = view.cluster.as_ref().map_or(&[][..], |c| &c.members);
    let reachable = members
        .iter()
        .filter(|m| m.state != MemberState::Unreachable)
        .count();
    let value = format!("{reachable}/{}", members.len());
    let (note, (tone, symbol)) = match view.cluster.as_ref().and_then(|c| c.leader) {
        None => ("no leader".into(), BAD),
        Some(leader) if reachable < members.len() => {
            (format!("member {leader} leads, others unreachable"), WARN)
        }
        Some(leader) => (format!("member {leader} leads"), GOOD),
    };
    Tile {
        label: "Members",
        address: "/members",
        value,
        note,
        tone,
        symbol,
    }
}

/// Short phrases about the nodes that are not healthy, such as `2 lost`.
fn describe_unhealthy_nodes(view: &StatusView, nodes_with_errors: usize) -> Vec<String> {
    let states = badge::count(
        view.nodes
            .iter()
            .filter(|n| n.state != NodeState::Live)
            .map(|n| n.state.as_str()),
    );

    let describe_state = |state: &str| match NodeState::parse(state) {
        NodeState::Unknown => "not connected yet".into(),
        _ => state.to_lowercase(),
    };
    let mut remarks: Vec<_> = states
        .iter()
        .map(|(state, count)| format!("{count} {}", describe_state(state.text)))
        .collect();

    // These Kongs would fail to start again, for example because a plugin in use is not enabled.
    let would_not_restart = view.nodes.iter().filter(|n| !would_restart(n)).count();
    // Being lost counts as an error, but lost nodes have their remark already. So errors get a
    // remark only if further nodes have some. Its number then includes the lost ones.
    let has_other_errors = nodes_with_errors > count_nodes(view, &NodeState::Lost);
    if would_not_restart > 0 {
        remarks.push(format!("{would_not_restart} would not restart"));
    } else if has_other_errors {
        remarks.push(format!("{nodes_with_errors} with errors"));
    }
    remarks
}

fn count_nodes(view: &StatusView, state: &NodeState) -> usize {
    view.nodes.iter().filter(|n| n.state == *state).count()
}

fn nodes_tile(view: &StatusView) -> Tile {
    let live = count_nodes(view, &NodeState::Live);
    let value = format!("{live}/{}", view.nodes.len());

    let errors = view.attention.iter().filter(|problem| problem.is_error());
    let nodes_with_errors = errors
        .flat_map(|problem| &problem.nodes)
        .collect::<BTreeSet<_>>()
        .len();
    let remarks = describe_unhealthy_nodes(view, nodes_with_errors);

    let (note, (tone, symbol)) = if view.nodes.is_empty() {
        ("none registered yet".into(), IDLE)
    } else if remarks.is_empty() {
        ("all live".into(), GOOD)
    } else if nodes_with_errors > 0 {
        (remarks.join(", "), BAD)
    } else {
        (remarks.join(", "), WARN)
    };
    Tile {
        label: "Nodes",
        address: "/nodes",
        value,
        note,
        tone,
        symbol,
    }
}

fn plugins_tile(view: &StatusView) -> Tile {
    let value = view.plugins.len().to_string();
    // A `NodeReach` tells how many nodes run a plugin.
    let (changing, settled): (Vec<_>, Vec<_>) = NodeReach::all(&view.plugins, &view.nodes)
        .into_iter()
        .partition(has_running_operation);
    let incomplete = settled
        .iter()
        .filter(|reach| reach.is_missing_somewhere())
        .count();
    let throwing = view
        .plugins
        .iter()
        .filter(|plugin| plugin.throwing > 0)
        .count();

    let (note, (tone, symbol)) = if throwing > 0 {
        (format!("{throwing} throwing"), BAD)
    } else if view.plugins.is_empty() {
        ("none installed".into(), IDLE)
    } else if incomplete > 0 {
        (format!("{incomplete} not loaded on every node"), WARN)
    } else if !changing.is_empty() {
        (format!("{} being changed", changing.len()), BUSY)
    } else if !settled.iter().all(NodeReach::is_running_everywhere) {
        ("unknown on nodes that do not report".into(), IDLE)
    } else {
        ("loaded on all their nodes".into(), GOOD)
    };
    Tile {
        label: "Plugins",
        address: "/plugins",
        value,
        note,
        tone,
        symbol,
    }
}

fn has_running_operation(reach: &NodeReach<'_>) -> bool {
    !reach.plugin.operation.is_empty()
}

fn operations_tile(view: &StatusView) -> Tile {
    let value = view.running_operations().count().to_string();
    let interrupted = view.running_operations().find(|operation| {
        operation.phase == Phase::RollingBack || operation.phase == Phase::Paused
    });
    let (note, (tone, symbol)) = match interrupted.or_else(|| view.running_operations().next()) {
        None => ("none running".into(), IDLE),
        Some(first) if interrupted.is_some() => (operation_title(first), WARN),
        Some(first) => (operation_title(first), BUSY),
    };
    Tile {
        label: "Operations",
        address: "/history",
        value,
        note,
        tone,
        symbol,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tile_names_the_paused_operation() {
        let operations =
            [("a", Phase::Progressing), ("b", Phase::Paused)].map(|(plugin, phase)| {
                OperationView {
                    plugins: vec![plugin.into()],
                    phase: phase.into(),
                    ..Default::default()
                }
            });
        let view = StatusView {
            operations: operations.into(),
            ..Default::default()
        };
        assert_eq!(
            operations_tile(&view).note,
            operation_title(&view.operations[1])
        );
    }
}
