//! Describes an operation for people. Long lists of nodes become counts, unless the format is wide.

use std::collections::BTreeMap;

use kctl_protocol::attention::join_names;
use kctl_protocol::evidence::{describe_migrations_left, describe_rollback};
use kctl_protocol::operation::NodeResult;
use kctl_protocol::proto::v1::{OperationView, StepView, WaitingOn};
use kctl_protocol::rehearsal_text;
use kctl_protocol::report::{Mark, ReportDetail};

use crate::output::{
    Printer, build_table, count_states, format_time, prefix_lines, render_table, sort_naturally,
    symbol, with_symbol,
};
use crate::progress::render_traffic_table;

pub fn describe(printer: &Printer, view: &OperationView) -> String {
    // How many nodes a list may name.
    let limit = printer.limit();
    let mut out = describe_heading(view);
    out.push_str(&render_steps(view, limit));
    if let Some(summary) = rehearsal_text::summarize(view) {
        out.push_str(&format!("{summary}\n"));
        let findings = view
            .rehearsal
            .iter()
            .flat_map(|rehearsal| rehearsal_text::list_findings(rehearsal, ReportDetail::Full));
        out.push_str(&prefix_lines("  ", findings));
    }
    // `checked` says what the watch saw of the traffic. After a rollback, the heading tells that.
    if !view.checked.is_empty() && describe_rollback(view).is_none() {
        out.push_str(&format!("Traffic: {}.\n", view.checked));
    }
    out.push_str(&render_traffic_table(view));

    // The operation continues without an excused node.
    for excuse in sort_naturally(&view.excused, |excuse| &excuse.node)
        .into_iter()
        .take(limit)
    {
        out.push_str(&format!("excused {}: {}\n", excuse.node, excuse.reason));
    }
    if !view.absent.is_empty() {
        out.push_str(&format!(
            "gone or still starting, and not checked: {}\n",
            join_names(&view.absent)
        ));
    }
    out.push_str(&describe_waits(&view.waiting_on, limit));

    if has_shortened_list(view, limit) {
        out.push_str("this is a summary; -o wide names every node\n");
    }
    out
}

fn has_shortened_list(view: &OperationView, limit: usize) -> bool {
    view.steps.iter().any(|step| step.nodes.len() > limit)
        || view.excused.len() > limit
        || view.waiting_on.len() > limit
}

/// The symbol of its phase. An operation that left nodes out gets no ✔.
pub fn phase_symbol(view: &OperationView) -> &'static str {
    if view.succeeded_in_part() {
        "▲"
    } else {
        symbol(&view.phase)
    }
}

fn describe_heading(view: &OperationView) -> String {
    let plugins = view.plugins.join(",");
    let mark = phase_symbol(view);
    let mut out = format!(
        "{} {plugins} {}   {mark} {}\n",
        view.verb(),
        view.version,
        view.phase
    );
    if let Some(line) = describe_rollback(view).or_else(|| describe_migrations_left(view)) {
        out.push_str(&format!("↺ {line}\n"));
    }
    if !view.id.is_empty() {
        let created = format_time(view.created_at.as_ref());
        out.push_str(&format!("{}   created {created}\n", view.label()));
    }
    if !view.batch.is_empty() {
        out.push_str("takes effect only together with the other plugins of its step\n");
    }
    if let Some(error) = &view.error {
        let mark = Mark::of_error(&error.code);
        out.push_str(&format!("{mark} {} {}\n", error.code, error.message));
    }
    out
}

fn render_steps(view: &OperationView, limit: usize) -> String {
    let row = |step: &StepView| {
        // Waves count from 1; other steps have 0.
        let wave = if step.wave > 0 {
            step.wave.to_string()
        } else {
            "-".into()
        };
        vec![
            step.name.clone(),
            wave,
            with_symbol(view.name_phase_of(step)),
            describe_nodes(step, limit),
        ]
    };
    render_table(&build_table(
        &["STEP", "WAVE", "PHASE", "NODES"],
        list_due_steps(view).iter().map(row),
    ))
}

/// A plan, which has no id yet, leaves out the steps after the one at which it will stop.
fn list_due_steps(view: &OperationView) -> &[StepView] {
    if view.id.is_empty()
        && let Some(policy) = &view.policy
        && let Some(last) = view
            .steps
            .iter()
            .rposition(|step| step.name == policy.stop_after)
    {
        return &view.steps[..=last];
    }
    &view.steps
}

/// The NODES cell of a step: each node with its result, or only counts above `limit`. A step
/// without nodes shows its summary instead.
fn describe_nodes(step: &StepView, limit: usize) -> String {
    if step.nodes.is_empty() && !step.summary.is_empty() {
        return step.summary.clone();
    }

    let nodes = sort_naturally(&step.nodes, |node| &node.node);
    let mut parts = Vec::new();
    if nodes.len() <= limit {
        parts.extend(
            nodes
                .iter()
                .map(|node| format!("{} {}", node.node, node.status)),
        );
    } else {
        let failed: Vec<_> = nodes
            .iter()
            .filter(|node| node.status == NodeResult::Failed)
            .map(|node| &node.node)
            .collect();
        let failed = if failed.is_empty() {
            String::new()
        } else {
            format!("; failed: {}", join_names(&failed))
        };
        parts.push(count_states(nodes.iter().map(|node| node.status.as_str())) + &failed);
    }

    // An operation that ended long ago keeps only the number of its successful nodes.
    if step.forgotten > 0 {
        parts.push(format!("{} more without details", step.forgotten));
    }
    parts.join(", ")
}

/// A line for each wait; above `limit`, one for each reason, with the time and message of its first
/// node.
fn describe_waits(waits: &[WaitingOn], limit: usize) -> String {
    let line = |nodes: &str, wait: &WaitingOn| {
        let subject = format!("{nodes} {}", wait.reason);
        format!(
            "waiting on {} since {}: {}\n",
            subject.trim_start(),
            format_time(wait.since.as_ref()),
            wait.message
        )
    };
    let waits = sort_naturally(waits, |wait| &wait.node);
    if waits.len() <= limit {
        return waits.iter().map(|wait| line(&wait.node, wait)).collect();
    }

    let mut waits_by_reason: BTreeMap<&str, Vec<&WaitingOn>> = BTreeMap::new();
    for wait in waits {
        waits_by_reason.entry(&wait.reason).or_default().push(wait);
    }
    let mut text = String::new();
    for alike in waits_by_reason.values() {
        let nodes = alike.iter().map(|wait| wait.node.as_str());
        // A wait of the whole operation has no node.
        let nodes = Vec::from_iter(nodes.filter(|node| !node.is_empty()));
        text += &line(&join_names(&nodes), alike[0]);
    }
    text
}
