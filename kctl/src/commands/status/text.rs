//! The status for people. Its length does not grow with the fleet, unless the format is wide.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::attention::{self, UnmanagedPlugin, names};
use kctl_shared::codes::Code;
use kctl_shared::node_state::NodeState;
use kctl_shared::plural;
use kctl_shared::proto::v1::{AttentionView, NodeView, StatusView};
use kctl_shared::word::{Tone, mark};

use crate::commands::cluster::status;
use crate::commands::node::list;
use crate::commands::operation;
use crate::commands::plugin::list;
use crate::output::{Printer, count_states, prefix_lines, sort_naturally};

pub fn describe(printer: &Printer, view: &StatusView) -> String {
    let members = view
        .cluster
        .as_ref()
        .map(|c| printer.table(&status::member_table(c)) + "\n")
        .unwrap_or_default();
    let mut out = problems(&view.attention, printer.limit());
    out.push_str(&format!("{members}{}", nodes(printer, view)));
    if !view.plugins.is_empty() {
        out.push_str(&format!(
            "\n{}",
            printer.table(&list::plugin_table(&view.plugins, &view.nodes, false))
        ));
    }
    out.push_str(&fallbacks(&view.nodes));
    let found = attention::by_hand(view);
    if !found.is_empty() {
        out.push_str("\nINSTALLED BY HAND\n");
        out.extend(found.into_iter().map(by_hand));
    }
    let external = attention::external(view);
    if !external.is_empty() {
        out.push_str("\nEXTERNAL PLUGINS\n");
        out.extend(
            external.into_iter().map(|mut plugin| {
                format!("  · {}   a plugin server runs it\n", spread(&mut plugin))
            }),
        );
    }

    let mut running: Vec<_> = view.operations.iter().collect();
    running.sort_by_key(|operation| operation.created_at.map(|at| (at.seconds, at.nanos)));
    for running in running {
        out.push_str(&format!("\n{}", operation::describe(printer, running)));
    }
    out
}

fn problems(list: &[AttentionView], limit: usize) -> String {
    if list.is_empty() {
        return "✔ Nothing needs attention.\n\n".into();
    }

    // Messages may differ on every node. One of each code comes first, so that a common problem does not hide a rare one.
    let mut codes = BTreeSet::new();
    let (firsts, repeats): (Vec<_>, Vec<_>) =
        (0..list.len()).partition(|at| codes.insert(&list[*at].code));
    let shown: BTreeSet<_> = firsts.into_iter().chain(repeats).take(limit).collect();

    let mut out = "NEEDS ATTENTION\n".to_owned();
    out.extend(shown.iter().map(|at| problem(&list[*at], limit)));
    if list.len() > shown.len() {
        out.push_str(&format!(
            "  and {} more: kctl status -o wide\n",
            list.len() - shown.len()
        ));
    }
    out + "\n"
}

fn problem(item: &AttentionView, limit: usize) -> String {
    let mark = if item.is_grave() { "✖" } else { "▲" };
    let nodes = sort_naturally(&item.nodes, |node| node);
    let on = if nodes.is_empty() {
        String::new()
    } else {
        format!("{}: ", names(&nodes))
    };

    // A command with only some of the names would look complete, so it gets none.
    let fix = match item.fix.strip_suffix(&item.nodes.join(" ")) {
        Some(command) if nodes.len() > limit => {
            format!(
                "{command}NODE…   with all {} names: kctl status -o wide",
                nodes.len()
            )
        }
        _ => item.fix.clone(),
    };
    format!(
        "  {mark} {on}{}   {}\n      fix: {fix}\n",
        item.message, item.code
    )
}

fn nodes(printer: &Printer, view: &StatusView) -> String {
    let all = sort_naturally(&view.nodes, |node| &node.id);
    let limit = printer.limit();
    if all.len() <= limit {
        return printer.table(&list::node_table(all));
    }

    let states = count_states(all.iter().map(|node| node.state.as_str()));
    let mut out = format!("{}: {states}\n", plural::count(all.len(), "node"));
    let exceptions = exceptions(all, &view.attention);
    if !exceptions.is_empty() {
        out.push_str(&printer.table(&list::node_table(exceptions.iter().copied().take(limit))));
    }
    if exceptions.len() > limit {
        out.push_str(&format!(
            "and {}; ",
            plural::count(exceptions.len() - limit, "more exception")
        ));
    }
    out + "all nodes: kctl node list\n"
}

/// The nodes that a person should look at: errors before warnings, and rare problems before common ones.
fn exceptions<'a>(mut nodes: Vec<&'a NodeView>, problems: &[AttentionView]) -> Vec<&'a NodeView> {
    let mut affected: BTreeMap<&str, usize> = BTreeMap::new();
    for problem in problems {
        *affected.entry(&problem.code).or_default() += problem.nodes.len();
    }
    let mut ranks = BTreeMap::new();
    for problem in problems {
        let rank = (!problem.is_grave(), affected[problem.code.as_str()]);
        for node in &problem.nodes {
            let best = ranks.entry(node.as_str()).or_insert(rank);
            *best = rank.min(*best);
        }
    }

    nodes.retain(|node| ranks.contains_key(node.id.as_str()) || is_unusual(node));
    nodes.sort_by_key(|node| {
        ranks
            .get(node.id.as_str())
            .copied()
            .unwrap_or((true, usize::MAX))
    });
    nodes
}

fn is_unusual(node: &NodeView) -> bool {
    let is_troubled = |word: &str| matches!(mark(word).0, Tone::Warn | Tone::Bad);
    node.state != NodeState::Live
        || !node.ready
        || node.plugins.iter().any(|plugin| is_troubled(&plugin.state))
}

/// The containers that started while no member answered.
fn fallbacks(nodes: &[NodeView]) -> String {
    let mut started: BTreeMap<&String, Vec<&String>> = BTreeMap::new();
    for node in sort_naturally(nodes, |node| &node.id) {
        for condition in node
            .conditions
            .iter()
            .filter(|condition| condition.code == Code::FALLBACK_USED)
        {
            started
                .entry(&condition.message)
                .or_default()
                .push(&node.id);
        }
    }

    let title = if started.is_empty() {
        ""
    } else {
        "\nSTARTED WITHOUT MEMBERS\n"
    };
    title.to_owned()
        + &prefix_lines(
            "  · ",
            started
                .iter()
                .map(|(message, nodes)| format!("{}: {message}", names(nodes))),
        )
}

fn by_hand(mut plugin: UnmanagedPlugin<'_>) -> String {
    format!(
        "  ? {}   let kctl manage it: {}\n",
        spread(&mut plugin),
        plugin.adopt()
    )
}

/// Name and versions of the plugin, and its nodes, which this sorts.
fn spread(plugin: &mut UnmanagedPlugin<'_>) -> String {
    alphanumeric_sort::sort_str_slice(&mut plugin.nodes);
    let versions = plugin
        .versions
        .iter()
        .copied()
        .collect::<Vec<_>>()
        .join(", ");
    let release = format!("{} {versions}", plugin.name);
    format!(
        "{} on {}; loaded on {}/{}",
        release.trim_end(),
        plugin.places(),
        plugin.loaded,
        plugin.nodes.len()
    )
}

#[cfg(test)]
mod tests {
    use kctl_shared::proto::v1::{
        Condition, NodePluginView, NodeStepView, OperationView, PluginView, StepView, WaitingOn,
    };

    use super::*;
    use crate::cli::Format;

    /// Nodes in the order in which members send them.
    fn fleet(count: usize) -> StatusView {
        let node = |number| NodeView {
            id: format!("kong-{number}"),
            state: "Live".into(),
            kong_state: "running".into(),
            ready: true,
            ..NodeView::default()
        };
        let mut nodes: Vec<_> = (1..=count).map(node).collect();
        nodes.sort_by(|a, b| a.id.cmp(&b.id));
        StatusView {
            nodes,
            ..StatusView::default()
        }
    }

    fn text(mut view: StatusView, format: Format) -> String {
        view.attention = attention::list(&view);
        describe(
            &Printer {
                format,
                headers: true,
            },
            &view,
        )
    }

    fn rows(text: &str) -> Vec<&str> {
        text.lines()
            .filter(|line| line.starts_with("kong-"))
            .filter_map(|line| line.split(' ').next())
            .collect()
    }

    #[test]
    fn a_small_fleet_is_listed_in_natural_order() {
        let expected: Vec<_> = (1..=12).map(|number| format!("kong-{number}")).collect();
        assert_eq!(rows(&text(fleet(12), Format::Table)), expected);
    }

    #[test]
    fn a_plugin_gets_no_check_mark_where_kong_is_down() {
        let mut view = fleet(2);
        let name = "guard".to_owned();
        let version = "1.0.0".to_owned();
        let stage = "Enabled".to_owned();
        for node in &mut view.nodes {
            let name = name.clone();
            let version = version.clone();
            let stage = stage.clone();
            let state = "healthy".into();
            node.plugins.push(NodePluginView {
                name,
                version,
                stage,
                state,
                ..NodePluginView::default()
            });
        }
        view.plugins.push(PluginView {
            name,
            version,
            stage,
            nodes_enabled: 2,
            nodes_total: 2,
            ..PluginView::default()
        });
        let healthy = text(view.clone(), Format::Table);
        assert!(healthy.contains("✔ Enabled  2/2"), "{healthy}");
        assert!(!healthy.contains('✖'), "{healthy}");

        view.nodes[1].kong_state = "down".into();
        let shown = text(view, Format::Table);
        for part in ["✔ guard 1.0.0\nkong-2", "✖ guard 1.0.0", "▲ degraded  1/2"] {
            assert!(shown.contains(part), "{part} is not in {shown}");
        }
    }

    #[test]
    fn a_large_fleet_shows_counts_and_only_its_exceptions() {
        let mut view = fleet(10_000);
        for node in view
            .nodes
            .iter_mut()
            .filter(|node| ["kong-9", "kong-10"].contains(&node.id.as_str()))
        {
            node.state = "Lost".into();
        }

        let summary = text(view.clone(), Format::Table);
        assert!(
            summary.contains("10000 nodes: ✖ 2 Lost, ✔ 9998 Live\n"),
            "{summary}"
        );
        assert!(summary.contains("kong-9, kong-10: "), "{summary}");
        assert!(summary.contains("kctl node list"), "{summary}");
        assert_eq!(rows(&summary), ["kong-9", "kong-10"]);
        assert_eq!(rows(&text(view, Format::Wide)).len(), 10_000);
    }

    #[test]
    fn thousands_of_problems_fit_a_page_and_hide_no_rare_one() {
        let mut view = fleet(10_000);
        let mut step = StepView::default();
        let mut waiting_on = Vec::new();
        for node in &mut view.nodes {
            let code = if node.id == "kong-9999" {
                "KONG_DOWN"
            } else {
                "RESTART_WOULD_FAIL"
            };
            node.conditions.push(Condition {
                code: code.into(),
                message: format!("see {}.log", node.id),
            });
            let node = node.id.clone();
            let status = "pending".into();
            waiting_on.push(WaitingOn {
                node: node.clone(),
                reason: "NODE_HELD".into(),
                ..WaitingOn::default()
            });
            step.nodes.push(NodeStepView {
                node,
                status,
                ..NodeStepView::default()
            });
        }
        view.operations.push(OperationView {
            steps: vec![step],
            waiting_on,
            ..OperationView::default()
        });

        let summary = text(view, Format::Table);
        assert!(summary.lines().count() < 80, "{summary}");
        assert!(summary.lines().all(|line| line.len() < 250), "{summary}");
        for part in [
            "KONG_DOWN",
            "kctl node unhold NODE…",
            "○ 10000 pending",
            "9988 more NODE_HELD",
        ] {
            assert!(summary.contains(part), "{part} is not in {summary}");
        }
        assert_eq!(rows(&summary)[0], "kong-9999");
    }
}
