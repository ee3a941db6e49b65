//! Formats the result of an operation on a plugin: the last lines that a command prints.

use std::collections::BTreeSet;

use kctl_shared::attention::join_names;
use kctl_shared::operation::{NodeResult, OperationKind, StepKind, StepPhase};
use kctl_shared::plural;
use kctl_shared::proto::v1::OperationView;
use kctl_shared::rehearsal_text;

/// The sentence about what was checked on traffic, with a space before it.
pub fn describe_traffic_check(view: &OperationView) -> String {
    if view.checked.is_empty() {
        String::new()
    } else {
        format!(" Traffic: {}.", view.checked)
    }
}

/// The result of an install. `note` says what the user has to do before the plugin can be used.
pub fn describe_install(plugin: &str, view: Option<&OperationView>, note: &str) -> String {
    let Some(view) = view else {
        return format!("✔ {plugin} is already installed; nothing to do.\n");
    };
    let (loaded, all) = count_loaded_nodes(view);
    let mark = if view.partial { "▲" } else { "✔" };
    let next = match note {
        _ if view.partial => String::new(),
        "" if view.kind == OperationKind::Upgrade => String::new(),
        "" => " Safe to attach to routes.".into(),
        note => format!(" {note}"),
    };
    let rehearsal = rehearsal_text::summarize(view)
        .map(|summary| format!(" {summary}"))
        .unwrap_or_default();
    format!(
        "{mark} {} {} is loaded on {loaded}/{} (operation {}{}).{next}{rehearsal}{}\n",
        view.plugins.join(" "),
        view.version,
        plural::count(all, "node"),
        view.id,
        describe_duration(view),
        describe_traffic_check(view)
    ) + &describe_skipped_checks(view)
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
    // An operation that ended long ago only counts the nodes on which nothing went wrong.
    let forgotten: usize = view
        .steps_of(StepKind::Enable)
        .filter(|step| step.phase == StepPhase::Done)
        .map(|step| step.forgotten as usize)
        .sum();
    (loaded.len() + forgotten, all.len() + forgotten)
}

/// The duration of the operation, as in `, 1.5s`; empty while it runs.
pub fn describe_duration(view: &OperationView) -> String {
    let ms = |t: &prost_types::Timestamp| t.seconds * 1000 + i64::from(t.nanos) / 1_000_000;
    match (&view.created_at, &view.finished_at) {
        (Some(from), Some(to)) => format!(", {:.1}s", (ms(to) - ms(from)) as f64 / 1000.0),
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

/// The state of a removal that stopped after `--step`, and the commands that continue or abort it.
pub fn describe_stopped_removal(view: &OperationView) -> String {
    let step = view
        .policy
        .as_ref()
        .map(|p| p.stop_after.as_str())
        .unwrap_or_default();
    format!(
        "⏸ {step} is done and {} stays as it is (operation {1}).   \
         continue: kctl operation resume {1}, or roll back: kctl operation abort {1}\n",
        view.plugins.join(" "),
        view.id
    ) + &describe_skipped_checks(view)
}

/// Lines about what the operation did not check.
pub fn describe_skipped_checks(view: &OperationView) -> String {
    let mut lines = String::new();
    if view
        .policy
        .as_ref()
        .is_some_and(|policy| policy.configs_gone)
    {
        lines += &indent_note(
            "kctl did not check the control plane for configurations of the plugin: \
             it relied on --configs-gone.",
        );
    }
    if !view.absent.is_empty() {
        let nodes = join_names(&view.absent);
        lines += &indent_note(&format!(
            "Not checked: {nodes} (gone, or still starting). A node that reports again catches up."
        ));
    }
    lines
}
