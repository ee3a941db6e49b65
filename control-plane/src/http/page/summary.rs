//! Summary of the cluster: four tiles, one sentence for screen readers and the title of the browser tab.
//!
//! No tile is green while the list of problems contains an error.

use std::collections::BTreeSet;

use kctl_shared::attention::would_restart;
use kctl_shared::codes::Code;
use kctl_shared::member_state::MemberState;
use kctl_shared::node_state::NodeState;
use kctl_shared::operation::Phase;
use kctl_shared::plural;
use kctl_shared::proto::v1::{AttentionView, OperationView, StatusView};
use kctl_shared::reach::Reach;

use super::attention::{first_nodes, mood};
use super::badge::{self, Tone};
use super::clip;
use super::fix::before_commands;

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
        let mut tiles = vec![members(view), nodes(view), plugins(view), operations(view)];
        if view.attention.iter().any(AttentionView::is_grave) {
            tiles
                .iter_mut()
                .filter(|t| t.tone == Tone::Good)
                .for_each(|t| t.tone = Tone::Idle);
        }
        let first = view.attention.first();
        let tile = |t: &Tile| format!("{}: {}, {}.", t.label, t.value, t.note);
        let parts: Vec<_> = first
            .map(headline)
            .into_iter()
            .chain(tiles.iter().map(tile))
            .collect();
        let worst = tiles
            .iter()
            .find(|t| t.tone == Tone::Bad)
            .or_else(|| tiles.iter().find(|t| t.tone == Tone::Warn));
        let title = match (first, worst, running(view).next()) {
            (Some(first), ..) => in_short(view, first),
            (None, Some(tile), _) => format!("{} {}: {}", tile.symbol, tile.label, tile.note),
            (None, None, Some(operation)) => format!("◐ {}", what(operation)),
            (None, None, None) => "✔ no problems".into(),
        };
        Self {
            sentence: parts.join(" "),
            tiles,
            title,
        }
    }
}

/// E.g. `✖ kong-2, kong-3: rate-guard is in use but not enabled in kong.conf`.
fn headline(item: &AttentionView) -> String {
    let named = first_nodes(item);
    let nodes = match item.nodes.len() - named.len() {
        _ if named.is_empty() => String::new(),
        0 => format!("{}: ", named.join(", ")),
        more => format!("{} and {more} more: ", named.join(", ")),
    };
    format!(
        "{} {nodes}{}",
        mood(item).1,
        clip(before_commands(&item.message))
    )
}

/// What fits into a tab, e.g. `✖ DISK_FULL on 2 nodes` or `▲ upgrade rate-guard 1.2.0 waits`.
fn in_short(view: &StatusView, item: &AttentionView) -> String {
    let waiting =
        running(view).find(|o| item.code == Code::OPERATION_WAITING && o.id == item.subject);
    let words = match (waiting, item.nodes.as_slice()) {
        (Some(operation), _) => format!("{} waits", what(operation)),
        (None, []) => item.code.clone(),
        (None, [node]) => format!("{} on {node}", item.code),
        (None, nodes) => format!("{} on {}", item.code, plural::count(nodes.len(), "node")),
    };
    format!("{} {words}", mood(item).1)
}

fn running(view: &StatusView) -> impl Iterator<Item = &OperationView> {
    view.operations.iter().filter(|o| o.finished_at.is_none())
}

/// E.g. `install rate-guard 1.2.0`.
pub(super) fn what(operation: &OperationView) -> String {
    format!(
        "{} {} {}",
        operation.kind,
        operation.plugins.join(", "),
        operation.version
    )
    .trim_end()
    .to_owned()
}

const GOOD: (Tone, &str) = (Tone::Good, "✔");
const WARN: (Tone, &str) = (Tone::Warn, "▲");
const BAD: (Tone, &str) = (Tone::Bad, "✖");
const BUSY: (Tone, &str) = (Tone::Busy, "◐");
const IDLE: (Tone, &str) = (Tone::Idle, "–");

fn members(view: &StatusView) -> Tile {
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

fn nodes(view: &StatusView) -> Tile {
    let count = |state: &NodeState| view.nodes.iter().filter(|n| n.state == *state).count();
    let live = count(&NodeState::Live);
    let value = format!("{live}/{}", view.nodes.len());
    let broken = view.nodes.iter().filter(|n| !would_restart(n)).count();
    let grave = view.attention.iter().filter(|item| item.is_grave());
    let troubled = grave
        .flat_map(|item| &item.nodes)
        .collect::<BTreeSet<_>>()
        .len();
    let states = badge::count(
        view.nodes
            .iter()
            .filter(|n| n.state != NodeState::Live)
            .map(|n| n.state.as_str()),
    );
    let in_words = |state: &str| match NodeState::parse(state) {
        NodeState::Unknown => "not connected yet".into(),
        _ => state.to_lowercase(),
    };
    let mut others: Vec<_> = states
        .iter()
        .map(|(state, count)| format!("{count} {}", in_words(state.text)))
        .collect();
    if broken > 0 {
        others.push(format!("{broken} would not restart"));
    } else if troubled > count(&NodeState::Lost) {
        others.push(format!("{troubled} with errors"));
    }
    let (note, (tone, symbol)) = if view.nodes.is_empty() {
        ("none registered yet".into(), IDLE)
    } else if others.is_empty() {
        ("all live".into(), GOOD)
    } else {
        (others.join(", "), if troubled > 0 { BAD } else { WARN })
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

fn plugins(view: &StatusView) -> Tile {
    let value = view.plugins.len().to_string();
    let (changing, resting): (Vec<_>, Vec<_>) = Reach::all(&view.plugins, &view.nodes)
        .into_iter()
        .partition(|r| !r.plugin.operation.is_empty());
    let short = resting.iter().filter(|reach| reach.is_short()).count();
    let (note, (tone, symbol)) = if view.plugins.is_empty() {
        ("none installed".into(), IDLE)
    } else if short == 0 && !changing.is_empty() {
        (format!("{} being changed", changing.len()), BUSY)
    } else if short == 0 && !resting.iter().all(Reach::is_whole) {
        ("unknown on nodes that do not report".into(), IDLE)
    } else if short == 0 {
        ("loaded on all their nodes".into(), GOOD)
    } else {
        (format!("{short} not loaded on every node"), WARN)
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

fn operations(view: &StatusView) -> Tile {
    let value = running(view).count().to_string();
    let (note, (tone, symbol)) = match running(view).next() {
        None => ("none running".into(), IDLE),
        Some(first)
            if running(view).any(|o| o.phase == Phase::RollingBack || o.phase == Phase::Paused) =>
        {
            (what(first), WARN)
        }
        Some(first) => (what(first), BUSY),
    };
    Tile {
        label: "Operations",
        address: "/operations",
        value,
        note,
        tone,
        symbol,
    }
}
