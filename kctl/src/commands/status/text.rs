//! Renders `kctl status` as text: problems first, then members, nodes, plugins and operations.
//!
//! Long lists are summarised, so the text does not grow with the fleet unless the format is wide.
//! A summary has counts, and rows only for the *exceptions*: nodes or plugins that need a look.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::attention::{self, MAX_NAMED, UnmanagedPlugin, join_names};
use kctl_shared::change::ChangeStepState;
use kctl_shared::codes::Code;
use kctl_shared::node_state::NodeState;
use kctl_shared::plural;
use kctl_shared::proto::v1::{AttentionView, ChangeView, NodeView, OperationView, StatusView};
use kctl_shared::reach::Reach;
use kctl_shared::suggestion::{SuggestedCommand, find_commands};
use kctl_shared::word::{Tone, mark};

use crate::commands::cluster::status::member_table;
use crate::commands::node::list::node_table;
use crate::commands::operation;
use crate::commands::plugin::list::plugin_table;
use crate::global_flags::Format;
use crate::output::{Printer, count_states, group_by_key, prefix_lines, sort_naturally};

pub fn describe(printer: &Printer, view: &StatusView) -> String {
    let mut out = describe_problems(&view.attention, printer.limit());
    if let Some(cluster) = &view.cluster {
        out.push_str(&printer.render_table(&member_table(cluster)));
        out.push('\n');
    }
    out.push_str(&describe_nodes(printer, view));
    if !view.plugins.is_empty() {
        out.push('\n');
        out.push_str(&describe_plugins(printer, view));
    }
    out.push_str(&describe_starts_without_members(&view.nodes));
    out.push_str(&describe_unmanaged_plugins(view));
    out.extend(view.changes.iter().filter_map(describe_steps_left));
    out + &describe_operations(printer, view)
}

/// Says what a running change has yet to start, which no operation shows.
fn describe_steps_left(change: &ChangeView) -> Option<String> {
    let tasks: Vec<_> = change
        .steps
        .iter()
        .filter(|step| step.state == ChangeStepState::Pending)
        .flat_map(|step| &step.what)
        .collect();
    if tasks.is_empty() {
        return None;
    }
    let ChangeView {
        id, kind, group, ..
    } = change;
    let steps = plural::count(tasks.len(), "step");
    let command = SuggestedCommand::new("history").arg(id).group(group);
    let heading = format!("\nchange {id} ({kind}) is running, with {steps} left: {command}\n");
    Some(heading + &prefix_lines("  · ", tasks))
}

/// Lists a few plugins. Many get counts, and rows only if they change, throw or lack a node.
fn describe_plugins(printer: &Printer, view: &StatusView) -> String {
    let wide = false;
    let limit = printer.limit();
    if view.plugins.len() <= limit {
        return printer.render_table(&plugin_table(&view.plugins, &view.nodes, wide));
    }

    // A plugin's `Reach` says on how many of its nodes it runs.
    let all = Reach::all(&view.plugins, &view.nodes);
    let stages = count_states(all.iter().map(Reach::stage));
    let mut out = format!("{}: {stages}\n", plural::count(all.len(), "plugin"));
    let exceptions: Vec<_> = all
        .iter()
        .filter(|reach| {
            reach.plugin.throwing > 0
                || !reach.is_running_everywhere()
                || !reach.plugin.operation.is_empty()
        })
        .map(|reach| reach.plugin.clone())
        .collect();
    if !exceptions.is_empty() {
        let shown = &exceptions[..exceptions.len().min(limit)];
        out.push_str(&printer.render_table(&plugin_table(shown, &view.nodes, wide)));
    }
    out + &mention_hidden_exceptions(exceptions.len(), limit) + "all plugins: kctl plugin list\n"
}

fn mention_hidden_exceptions(total: usize, limit: usize) -> String {
    match total.saturating_sub(limit) {
        0 => String::new(),
        more => format!("and {}; ", plural::count(more, "more exception")),
    }
}

/// What operations must have in common, so that a few of them can stand for the others.
#[derive(PartialEq)]
enum Situation<'a> {
    /// The operation with this id is always shown.
    Alone(&'a str),
    InBatch {
        batch: &'a str,
        phase: &'a str,
        reasons_to_wait: BTreeSet<&'a String>,
    },
}

impl<'a> Situation<'a> {
    fn of(operation: &'a OperationView, format: Format) -> Self {
        if operation.batch.is_empty() || format == Format::Wide {
            return Self::Alone(&operation.id);
        }
        Self::InBatch {
            batch: &operation.batch,
            phase: &operation.phase,
            reasons_to_wait: operation
                .waiting_on
                .iter()
                .map(|wait| &wait.reason)
                .collect(),
        }
    }
}

/// Shows the running operations, but only examples if many of a batch wait for the same reason.
fn describe_operations(printer: &Printer, view: &StatusView) -> String {
    let mut operations: Vec<_> = view.operations.iter().collect();
    operations.sort_by_key(|operation| operation.created_at.map(|at| (at.seconds, at.nanos)));
    let groups = group_by_key(
        operations
            .into_iter()
            .map(|running| (Situation::of(running, printer.format), running)),
    );

    let mut out = String::new();
    for (_, alike) in groups {
        for running in alike.iter().take(MAX_NAMED) {
            out.push_str(&format!("\n{}", operation::describe(printer, running)));
        }
        let others: Vec<_> = alike
            .iter()
            .skip(MAX_NAMED)
            .flat_map(|running| &running.plugins)
            .collect();
        if !others.is_empty() {
            out.push_str(&format!(
                "\nlikewise {}: kctl status -o wide\n",
                join_names(&others)
            ));
        }
    }
    out
}

fn describe_problems(problems: &[AttentionView], limit: usize) -> String {
    if problems.is_empty() {
        return "✔ Nothing needs attention.\n\n".into();
    }

    let shown = choose_problems_to_show(problems, limit);

    let mut out = "NEEDS ATTENTION\n".to_owned();
    out.extend(
        shown
            .iter()
            .map(|index| describe_problem(&problems[*index], limit)),
    );
    if problems.len() > shown.len() {
        out.push_str(&format!(
            "  and {} more: kctl status -o wide\n",
            problems.len() - shown.len()
        ));
    }
    out + "\n"
}

/// Returns the indexes of at most `limit` problems. The first problem of each code has priority, so
/// that a problem of many nodes does not hide a rare one.
fn choose_problems_to_show(problems: &[AttentionView], limit: usize) -> BTreeSet<usize> {
    let mut seen_codes = BTreeSet::new();
    let mut firsts = Vec::new();
    let mut repeats = Vec::new();
    for (index, problem) in problems.iter().enumerate() {
        if seen_codes.insert(&problem.code) {
            firsts.push(index);
        } else {
            repeats.push(index);
        }
    }
    firsts.into_iter().chain(repeats).take(limit).collect()
}

fn describe_problem(item: &AttentionView, limit: usize) -> String {
    let mark = if item.is_error() { "✖" } else { "▲" };
    let nodes = sort_naturally(&item.nodes, |node| node);
    let subject = if nodes.is_empty() {
        String::new()
    } else {
        format!("{}: ", join_names(&nodes))
    };

    // If the fix lists too many nodes, show a placeholder. A shortened list would look like the
    // complete command.
    let fix = match strip_node_names(item) {
        Some(command) if nodes.len() > limit => {
            format!(
                "{command}NODE…   with all {} names: kctl status -o wide",
                nodes.len()
            )
        }
        _ => item.fix.clone(),
    };
    format!(
        "  {mark} {subject}{}   {}\n      fix: {fix}\n",
        item.message, item.code
    )
}

/// The fix without the problem's nodes, if it ends with a command that lists them. For example,
/// `kctl node unhold kong-1 kong-2` becomes `kctl node unhold `.
fn strip_node_names(item: &AttentionView) -> Option<&str> {
    let command = find_commands(&item.fix).last()?;
    let without_names = item.fix.strip_suffix(&item.nodes.join(" "))?;
    let start_of_names = without_names.len();
    let names_are_in_command = command.range.contains(&start_of_names);
    names_are_in_command.then_some(without_names)
}

/// Lists every node of a small fleet. A large one gets counts, and rows for unusual nodes only.
fn describe_nodes(printer: &Printer, view: &StatusView) -> String {
    let all = sort_naturally(&view.nodes, |node| &node.id);
    let limit = printer.limit();
    if all.len() <= limit {
        return printer.render_table(&node_table(all));
    }

    let states = count_states(all.iter().map(|node| node.state.as_str()));
    let mut out = format!("{}: {states}\n", plural::count(all.len(), "node"));
    let exceptions = rank_exceptions(all, &view.attention);
    if !exceptions.is_empty() {
        out.push_str(&printer.render_table(&node_table(exceptions.iter().copied().take(limit))));
    }
    out + &mention_hidden_exceptions(exceptions.len(), limit) + "all nodes: kctl node list\n"
}

/// Orders nodes by their most urgent problem. Errors and warnings hold the number of nodes that
/// have the same problem.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Error(usize),
    Warning(usize),
    NoProblem,
}

/// The nodes that a person should look at: errors before warnings, and rare problems before common
/// ones.
fn rank_exceptions<'a>(
    mut nodes: Vec<&'a NodeView>,
    problems: &[AttentionView],
) -> Vec<&'a NodeView> {
    let ranks = rank_nodes_with_problems(problems);
    nodes.retain(|node| ranks.contains_key(node.id.as_str()) || is_unusual(node));
    nodes.sort_by_key(|node| {
        ranks
            .get(node.id.as_str())
            .copied()
            .unwrap_or(Rank::NoProblem)
    });
    nodes
}

/// The rank of each node's most urgent problem, by the id of the node.
fn rank_nodes_with_problems(problems: &[AttentionView]) -> BTreeMap<&str, Rank> {
    let mut node_count_by_code: BTreeMap<&str, usize> = BTreeMap::new();
    for problem in problems {
        *node_count_by_code.entry(&problem.code).or_default() += problem.nodes.len();
    }
    let mut ranks = BTreeMap::new();
    for problem in problems {
        let count = node_count_by_code[problem.code.as_str()];
        let rank = if problem.is_error() {
            Rank::Error(count)
        } else {
            Rank::Warning(count)
        };
        for node in &problem.nodes {
            let most_urgent = ranks.entry(node.as_str()).or_insert(rank);
            *most_urgent = rank.min(*most_urgent);
        }
    }
    ranks
}

fn is_unusual(node: &NodeView) -> bool {
    let is_troubled = |word: &str| {
        let (tone, _symbol) = mark(word);
        matches!(tone, Tone::Warn | Tone::Bad)
    };
    node.state != NodeState::Live
        || !node.ready
        || node.plugins.iter().any(|plugin| is_troubled(&plugin.state))
}

/// The containers that started while no member of the control plane answered.
fn describe_starts_without_members(nodes: &[NodeView]) -> String {
    let mut nodes_by_message: BTreeMap<&String, Vec<&String>> = BTreeMap::new();
    for node in sort_naturally(nodes, |node| &node.id) {
        for condition in node
            .conditions
            .iter()
            .filter(|condition| condition.code == Code::FALLBACK_USED)
        {
            nodes_by_message
                .entry(&condition.message)
                .or_default()
                .push(&node.id);
        }
    }

    if nodes_by_message.is_empty() {
        return String::new();
    }
    let lines = nodes_by_message
        .iter()
        .map(|(message, nodes)| format!("{}: {message}", join_names(nodes)));
    "\nSTARTED WITHOUT MEMBERS\n".to_owned() + &prefix_lines("  · ", lines)
}

/// Lists the plugins on the nodes that kctl has not installed.
fn describe_unmanaged_plugins(view: &StatusView) -> String {
    let mut lua_plugins = attention::unmanaged_lua_plugins(view);
    let mut external_plugins = attention::external_plugins(view);
    for plugin in lua_plugins.iter_mut().chain(&mut external_plugins) {
        alphanumeric_sort::sort_str_slice(&mut plugin.nodes);
    }

    let mut out = String::new();
    if !lua_plugins.is_empty() {
        out.push_str("\nINSTALLED BY HAND\n");
    }
    for plugin in &lua_plugins {
        let summary = describe_versions_and_nodes(plugin);
        let command = plugin.adopt_command();
        out.push_str(&format!("  ? {summary}   let kctl manage it: {command}\n"));
    }

    if !external_plugins.is_empty() {
        out.push_str("\nEXTERNAL PLUGINS\n");
    }
    for plugin in &external_plugins {
        let summary = describe_versions_and_nodes(plugin);
        out.push_str(&format!("  · {summary}   a plugin server runs it\n"));
    }
    out
}

fn describe_versions_and_nodes(plugin: &UnmanagedPlugin<'_>) -> String {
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
        plugin.node_names(),
        plugin.loaded,
        plugin.nodes.len()
    )
}

#[cfg(test)]
mod tests {
    use kctl_shared::proto::v1::{
        Condition, NodePluginView, NodeStepView, PluginView, StepView, WaitingOn,
    };

    use super::*;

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

    fn render(mut view: StatusView, format: Format) -> String {
        view.attention = attention::list(&view);
        describe(
            &Printer {
                format,
                headers: true,
            },
            &view,
        )
    }

    fn listed_nodes(text: &str) -> Vec<&str> {
        text.lines()
            .filter(|line| line.starts_with("kong-"))
            .filter_map(|line| line.split(' ').next())
            .collect()
    }

    #[test]
    fn a_small_fleet_is_listed_in_natural_order() {
        let expected: Vec<_> = (1..=12).map(|number| format!("kong-{number}")).collect();
        assert_eq!(listed_nodes(&render(fleet(12), Format::Table)), expected);
    }

    #[test]
    fn a_plugin_gets_no_check_mark_where_kong_is_down() {
        let mut view = fleet(2);
        let name = "guard".to_owned();
        let version = "1.0.0".to_owned();
        let stage = "Enabled".to_owned();
        for node in &mut view.nodes {
            node.plugins.push(NodePluginView {
                name: name.clone(),
                version: version.clone(),
                stage: stage.clone(),
                state: "healthy".into(),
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
        let healthy = render(view.clone(), Format::Table);
        assert!(healthy.contains("✔ Enabled  2/2"), "{healthy}");
        assert!(!healthy.contains('✖'), "{healthy}");

        view.nodes[1].kong_state = "down".into();
        let shown = render(view, Format::Table);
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

        let summary = render(view.clone(), Format::Table);
        assert!(
            summary.contains("10000 nodes: ✖ 2 Lost, ✔ 9998 Live\n"),
            "{summary}"
        );
        assert!(summary.contains("kong-9, kong-10: "), "{summary}");
        assert!(summary.contains("kctl node list"), "{summary}");
        assert_eq!(listed_nodes(&summary), ["kong-9", "kong-10"]);
        assert_eq!(listed_nodes(&render(view, Format::Wide)).len(), 10_000);
    }

    #[test]
    fn thousands_of_problems_fit_a_page_and_hide_no_rare_one() {
        // Every node has a problem with its own message, and holds up an operation. Only
        // kong-9999 has another code.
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
                facts: None,
            });
            waiting_on.push(WaitingOn {
                node: node.id.clone(),
                reason: "NODE_HELD".into(),
                ..WaitingOn::default()
            });
            step.nodes.push(NodeStepView {
                node: node.id.clone(),
                status: "pending".into(),
                ..NodeStepView::default()
            });
        }
        view.operations.push(OperationView {
            steps: vec![step],
            waiting_on,
            ..OperationView::default()
        });

        let summary = render(view, Format::Table);
        assert!(summary.lines().count() < 80, "{summary}");
        assert!(summary.lines().all(|line| line.len() < 250), "{summary}");
        for part in [
            "KONG_DOWN",
            "kctl node unhold NODE…",
            "○ 10000 pending",
            "9997 more NODE_HELD",
        ] {
            assert!(summary.contains(part), "{part} is not in {summary}");
        }
        assert_eq!(listed_nodes(&summary)[0], "kong-9999");
    }
}
