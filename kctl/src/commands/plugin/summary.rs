//! Formats the result of an operation on a plugin: the last lines that a command prints.

mod traffic;

use std::collections::BTreeSet;

use kctl_shared::attention::join_names;
use kctl_shared::operation::{NodeResult, OperationKind, StepKind, StepPhase};
use kctl_shared::plural;
use kctl_shared::proto::v1::OperationView;
use kctl_shared::rehearsal_text;

use crate::commands::konnect;
use crate::output::{group_by_key, merge_facts, prefix_lines};
pub use traffic::list_traffic_lines;

/// An operation that has succeeded, and the leader's note about it.
pub type Success<'a> = (&'a OperationView, &'a str);

/// The line about what was checked on traffic.
pub fn describe_traffic_check(view: &OperationView) -> String {
    prefix_lines("  ", list_traffic_lines([view]))
}

/// The result of an install. `note` says what the user has to do before the plugin can be used.
pub fn describe_install(plugin: &str, view: Option<&OperationView>, note: &str) -> String {
    let Some(view) = view else {
        return format!("✔ {plugin} is already installed; nothing to do.\n");
    };
    let (loaded, all) = count_loaded_nodes(view);
    let mark = if view.partial { "▲" } else { "✔" };
    format!(
        "{mark} {} {} is loaded on {loaded}/{} (operation {}{}){}.\n",
        view.plugins.join(" "),
        view.version,
        plural::count(all, "node"),
        view.id,
        describe_duration(view),
        rehearsal_text::qualify_success(&view.rehearsal),
    ) + &describe_details(&[(view, note)])
}

/// The result of many installs. Plugins with the same node counts share a line.
pub fn describe_installs(installs: &[Success<'_>]) -> String {
    let views_with_node_counts = installs
        .iter()
        .map(|(view, _)| (count_loaded_nodes(view), *view));
    let mut lines = Vec::new();
    for ((loaded, all), views) in group_by_key(views_with_node_counts) {
        let releases: Vec<_> = views
            .iter()
            .map(|view| format!("{} {}", view.plugins.join(" "), view.version))
            .collect();
        lines.push(format!(
            "{} {} loaded on {loaded}/{}: {}{}.",
            plural::count(releases.len(), "plugin"),
            plural::verb(releases.len(), "are"),
            plural::count(all, "node"),
            join_names(&releases),
            rehearsal_text::qualify_success(views.iter().flat_map(|view| &view.rehearsal)),
        ));
    }
    prefix_lines("✔ ", lines) + &describe_details(installs)
}

/// The lines below a result: what to do next, and what kctl did and did not check.
pub fn describe_details(results: &[Success<'_>]) -> String {
    let mut facts = Vec::new();
    for (view, note) in results {
        let plugin = view.plugins.join(" ");
        let own_facts = advise(view, note)
            .into_iter()
            .chain(list_skipped_checks(view));
        facts.extend(own_facts.map(|fact| (fact, plugin.clone())));
    }
    // Plugins with the same fact share one line.
    let mut lines = merge_facts(facts, results.len());
    lines.extend(list_traffic_lines(results.iter().map(|(view, _)| *view)));
    lines.extend(merge_facts(list_rehearsal_facts(results), results.len()));
    prefix_lines("  ", lines)
}

/// Returns the summaries of the rehearsals, as pairs of a sentence and a plugin.
fn list_rehearsal_facts(results: &[Success<'_>]) -> Vec<(String, String)> {
    results
        .iter()
        .filter_map(|(view, _)| Some((rehearsal_text::summarize(view)?, view.plugins.join(" "))))
        .collect()
}

/// What the user can or must do next.
fn advise(view: &OperationView, note: &str) -> Option<String> {
    let is_removal = view.kind == OperationKind::Remove;
    let is_missing_on_some_nodes = view.partial && !is_removal;
    // It is not safe to use the plugin yet, so give no advice on using it.
    if is_missing_on_some_nodes {
        return None;
    }
    if !note.is_empty() {
        return Some(note.to_owned());
    }
    let is_new_plugin = !is_removal && view.kind != OperationKind::Upgrade;
    is_new_plugin.then(|| "Safe to attach to routes.".to_owned())
}

/// Number of nodes that load the plugin, and of all nodes. A retried wave counts once.
fn count_loaded_nodes(view: &OperationView) -> (usize, usize) {
    let all: BTreeSet<_> = view
        .steps
        .iter()
        .flat_map(|step| &step.nodes)
        .map(|entry| &entry.node)
        .filter(|node| !view.departed.contains(node))
        .collect();
    let loaded: BTreeSet<_> = view
        .steps_of(StepKind::Enable)
        .flat_map(|step| &step.nodes)
        .filter(|entry| entry.status == NodeResult::Verified)
        .map(|entry| &entry.node)
        .filter(|node| all.contains(node))
        .collect();
    // An old operation no longer lists the nodes on which nothing went wrong. `forgotten` is their
    // number.
    let forgotten: usize = view
        .steps_of(StepKind::Enable)
        .filter(|step| step.phase == StepPhase::Done)
        .map(|step| step.forgotten as usize)
        .sum();
    (loaded.len() + forgotten, all.len() + forgotten)
}

/// The duration of the operation, as in `, 1.5s`; empty while it runs.
pub fn describe_duration(view: &OperationView) -> String {
    describe_duration_after(", ", view)
}

/// The duration of the operation after `prefix`; empty while it runs.
pub fn describe_duration_after(prefix: &str, view: &OperationView) -> String {
    let ms = |t: &prost_types::Timestamp| t.seconds * 1000 + i64::from(t.nanos) / 1_000_000;
    match (&view.created_at, &view.finished_at) {
        (Some(from), Some(to)) => format!("{prefix}{:.1}s", (ms(to) - ms(from)) as f64 / 1000.0),
        _ => String::new(),
    }
}

/// The note on its own line.
pub fn indent_note(note: &str) -> String {
    if note.is_empty() {
        String::new()
    } else {
        format!("  {note}\n")
    }
}

/// The step after which a removal pauses; empty if it runs to its end.
pub fn find_last_step(view: &OperationView) -> &str {
    view.policy
        .as_ref()
        .map_or("", |policy| policy.stop_after.as_str())
}

/// The state of a removal that stopped after `--step`, and the commands that continue or abort it.
pub fn describe_stopped_removal(view: &OperationView) -> String {
    let step = find_last_step(view);
    format!(
        "⏸ {step} is done; the removal of {} is paused (operation {id}).\n  \
         finish it: kctl operation resume {id}, or roll back: kctl operation abort {id}\n",
        view.plugins.join(" "),
        id = view.id
    ) + &describe_traffic_check(view)
        + &prefix_lines("  ", list_skipped_checks(view))
}

/// Lines about what the operation did not check.
fn list_skipped_checks(view: &OperationView) -> Vec<String> {
    let mut lines = Vec::new();
    if view
        .policy
        .as_ref()
        .is_some_and(|policy| policy.configs_gone)
        && !konnect::settings::applies_to(&view.group)
    {
        lines.push(
            "kctl did not check the control plane for configurations of the plugin: \
             it relied on --configs-gone."
                .to_owned(),
        );
    }
    if !view.absent.is_empty() {
        let nodes = join_names(&view.absent);
        lines.push(format!(
            "Not checked: {nodes} (gone, or still starting). A node that reports again catches up."
        ));
    }
    lines
}
