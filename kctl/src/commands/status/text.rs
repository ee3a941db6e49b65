//! Renders `kctl status` as text: problems first, and running changes last.
//!
//! By default, only nodes and plugins that need a look get rows, so the text does not grow with the
//! fleet. With `-v` or the wide format, it has all of them.

use std::collections::BTreeMap;

use kctl_client::output::{
    Printer, format_age, group_by_key, join_lines, or_dash, prefix_lines, render, sort_naturally,
};
use kctl_client::progress::{describe_progress, description, render_traffic_table};
use kctl_protocol::attention::{self, UnmanagedPlugin, join_first, join_names};
use kctl_protocol::change::ChangeStepState;
use kctl_protocol::codes::Code;
use kctl_protocol::node_state::NodeState;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::{AttentionView, ChangeView, NodeView, StatusView};
use kctl_protocol::reach::NodeReach;
use kctl_protocol::report::change::describe_pause;
use kctl_protocol::report::status::{RootProblem, count_healthy, keep_foremost, list_causes};
use kctl_protocol::report::{Mark, Report};
use kctl_protocol::spec::KongState;
use kctl_protocol::suggestion::{SuggestedCommand, before_commands, find_commands};

use crate::commands::cluster::status::member_table;
use crate::commands::node::list::node_table;
use crate::commands::plugin::list::plugin_table;

pub fn describe(printer: &Printer, view: &StatusView) -> String {
    let is_brief = !printer.is_whole();
    let mut out = describe_problems(view, printer.limit());
    if is_brief {
        out += &describe_releases(printer, view);
        out += &describe_exceptions(printer, view);
    } else {
        out += &describe_tables(printer, view);
    }
    out.push_str(&describe_starts_without_members(&view.nodes));
    out.push_str(&describe_unmanaged_plugins(view));
    out.extend(view.changes.iter().filter_map(describe_steps_left));
    if is_brief {
        return out + &describe_running(view);
    }
    let operations = view
        .operations
        .iter()
        .map(|running| description::describe(printer, running));
    out.extend(operations.map(|text| format!("\n{text}")));
    out
}

fn describe_tables(printer: &Printer, view: &StatusView) -> String {
    let mut tables = Vec::from_iter(view.cluster.iter().map(member_table));
    tables.push(node_table(sort_naturally(&view.nodes, |node| &node.id)));
    if !view.plugins.is_empty() {
        tables.push(plugin_table(&view.plugins, &view.nodes, false));
    }
    tables
        .iter()
        .map(|table| format!("\n{}", printer.render_table(table)))
        .collect()
}

/// A line with the releases of each group, and one with the last change that has ended.
fn describe_releases(printer: &Printer, view: &StatusView) -> String {
    let has_several_groups = view.groups.len() > 1;
    let mut rows = Vec::new();
    let plugins_by_group = group_by_key(view.plugins.iter().map(|plugin| (&plugin.group, plugin)));
    for (group, plugins) in plugins_by_group {
        let releases: Vec<_> = plugins
            .iter()
            .map(|plugin| format!("{} {}", plugin.name, plugin.version))
            .collect();
        let releases = join_first(&releases, printer.limit());
        if has_several_groups {
            rows.push(format!("  {group}: {releases}"));
        } else {
            rows.push(format!("  {releases}"));
        }
    }

    // The newest change comes first.
    if let Some(change) = view.changes.iter().find(|change| !change.is_running()) {
        let place = if has_several_groups {
            format!(" in {}", change.group)
        } else {
            String::new()
        };
        let author = or_dash(change.author_name());
        let age = format_age(change.created_at.as_ref());
        rows.push(format!(
            "  last change: {}{place}, by {author}, {age} ago",
            change.id
        ));
    }
    join_lines(&rows)
}

/// Tables of the nodes that do not serve, and of the plugins that some of their nodes do not run.
fn describe_exceptions(printer: &Printer, view: &StatusView) -> String {
    let mut out = String::new();
    let mut nodes = sort_naturally(&view.nodes, |node| &node.id);
    // A node that serves needs no row, even with a problem: the list of problems names it.
    nodes.retain(|node| {
        node.state != NodeState::Live || !node.ready || node.kong_state != KongState::Running
    });
    if !nodes.is_empty() {
        out += &printer.render_table(&node_table(nodes.iter().copied().take(printer.limit())));
    }
    if nodes.len() > printer.limit() {
        out += "all nodes: kctl node list\n";
    }
    // A `NodeReach` counts the nodes that run a plugin. During an operation, some may lack it.
    let reaches = NodeReach::all(&view.plugins, &view.nodes);
    let lacking = reaches
        .iter()
        .filter(|reach| reach.plugin.operation.is_empty() && !reach.is_running_everywhere());
    let plugins: Vec<_> = lacking
        .take(printer.limit())
        .map(|reach| reach.plugin.clone())
        .collect();
    if !plugins.is_empty() {
        out += &printer.render_table(&plugin_table(&plugins, &view.nodes, false));
    }
    out
}

/// One entry for each running command; its first operation gives the progress. Those that wait for
/// approval come last, so that the text ends with the commands that continue or abort them.
fn describe_running(view: &StatusView) -> String {
    let commands = view
        .operations
        .iter()
        .map(|view| (view.batch_or_id(), view));
    let mut running = String::new();
    let mut paused = String::new();
    for (_, operations) in group_by_key(commands) {
        let first = operations[0];
        if let Some(pause) = describe_pause(first) {
            paused += &(render_traffic_table(first) + &render(&pause));
            continue;
        }
        let releases: Vec<_> = operations
            .iter()
            .map(|view| format!("{} {}", view.plugins.join(" "), view.version))
            .collect();
        let progress = describe_progress(first);
        let text = format!(
            "{} {}: {}",
            first.verb(),
            join_names(&releases),
            // The line `follow it` replaces the commands that this text suggests.
            before_commands(&progress)
        );
        running += &render(&Report {
            next: vec![format!("follow it: {}", first.label().suggest_watch())],
            ..Report::of_result(Mark::Running, text)
        });
    }
    running + &paused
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

/// The root causes of the problems, the worst first, and a line that counts what is healthy.
fn describe_problems(view: &StatusView, limit: usize) -> String {
    let mut causes = list_causes(&view.attention, &view.operations);
    let is_well = causes.is_empty();
    // Drop the warnings about an operation that waits for approval: its own entry comes later.
    causes.retain(|cause| {
        cause.problem.is_error() || cause.operation.and_then(describe_pause).is_none()
    });
    let total = causes.len();
    // This cuts the list to `limit`, and prefers one problem of each code.
    keep_foremost(&mut causes, limit);

    let mut out: String = causes
        .iter()
        .map(|cause| describe_problem(cause, limit))
        .collect();
    if total > causes.len() {
        out += &format!("and {} more: kctl status -o wide\n", total - causes.len());
    }
    let health = count_healthy(view);
    out + &if is_well {
        format!("✔ Nothing needs attention: {health}\n")
    } else {
        format!("· {health}\n")
    }
}

fn describe_problem(cause: &RootProblem<'_>, limit: usize) -> String {
    let mut report = cause.to_report();
    // If the fix lists too many nodes, show a placeholder. A shortened list would look like the
    // complete command.
    let nodes = cause.problem.nodes.len();
    if nodes > limit
        && let Some(command) = strip_node_names(cause.problem)
    {
        report.next = vec![format!(
            "fix: {command}NODE…   with all {nodes} names: kctl status -o wide"
        )];
    }
    render(&report)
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
    use kctl_client::global_flags::OutputFormat;
    use kctl_protocol::proto::v1::{
        Condition, NodePluginView, NodeStepView, OperationView, PluginView, StepView, WaitingOn,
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

    fn render(mut view: StatusView, format: OutputFormat) -> String {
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
    fn the_wide_format_lists_nodes_in_natural_order() {
        let expected: Vec<_> = (1..=12).map(|number| format!("kong-{number}")).collect();
        assert_eq!(
            listed_nodes(&render(fleet(12), OutputFormat::Wide)),
            expected
        );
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
        let healthy = render(view.clone(), OutputFormat::Wide);
        assert!(healthy.contains("✔ Enabled  2/2"), "{healthy}");
        assert!(!healthy.contains('✖'), "{healthy}");

        view.nodes[1].kong_state = "down".into();
        let shown = render(view, OutputFormat::Table);
        for part in ["✖ guard 1.0.0", "▲ degraded  1/2"] {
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

        let summary = render(view.clone(), OutputFormat::Table);
        assert!(summary.contains("9998/10000 nodes\n"), "{summary}");
        assert!(summary.contains("kong-9, kong-10: "), "{summary}");

        assert_eq!(listed_nodes(&summary), ["kong-9", "kong-10"]);
        assert_eq!(
            listed_nodes(&render(view, OutputFormat::Wide)).len(),
            10_000
        );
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
            id: "op-1".into(),
            steps: vec![step],
            waiting_on,
            ..OperationView::default()
        });

        let summary = render(view, OutputFormat::Table);
        assert!(summary.lines().count() < 80, "{summary}");
        assert!(summary.lines().all(|line| line.len() < 250), "{summary}");
        for part in ["KONG_DOWN", "kctl node unhold NODE…", "0/10000 nodes"] {
            assert!(summary.contains(part), "{part} is not in {summary}");
        }
    }
}
