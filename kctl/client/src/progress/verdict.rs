//! Decides whether an ended operation fails the command, and then explains on standard error what
//! went wrong and in which state the nodes are.
//!
//! The command also fails if the operation went on without some nodes, or could not restore a
//! configuration (`refused` lists those).

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::operation::{NodeResult, Phase, StepKind};
use kctl_protocol::proto::v1::{NodeStepView, OperationView};
use kctl_protocol::report::{Mark, Report, ReportLine};
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_protocol::{evidence, rehearsal_text};

use super::{is_paused_as_requested, show_new_lines};
use crate::output::{detail, group_by_key, set_next_command, show_report};
use crate::{CliError, Client, CommandOutcome, note, plain_note};

/// Applies [`ensure_succeeded`] to every operation; fails if one of them failed.
///
/// The operations of a batch roll back together. Those that add no new error share one line.
pub fn ensure_all_succeeded(client: &Client, views: &[OperationView]) -> CommandOutcome {
    let mut views = Vec::from_iter(views);
    // `false` sorts first, so the operations that caused the rollback are printed in full.
    views.sort_by_key(|view| is_caused_by_other_operation(view));
    let releases: Vec<_> = views
        .iter()
        .map(|view| format!("{} {}", view.plugins.join(" "), view.version))
        .collect();
    let mut outcome = Ok(());
    let mut printed_errors = BTreeSet::new();
    let mut also_rolled_back = Vec::new();
    for view in views {
        let errors = list_errors(view, &releases);
        let is_restored =
            evidence::describe_rollback(view).is_some() && view.migrations_left.is_empty();
        if outcome.is_err() && is_restored && errors.is_subset(&printed_errors) {
            also_rolled_back.push(view.plugins.join(" "));
        } else {
            outcome = ensure_succeeded(client, view).and(outcome);
            printed_errors.extend(errors);
        }
    }
    if !also_rolled_back.is_empty() {
        note!("↺ Also rolled back: {}", join_names(&also_rolled_back));
    }
    outcome
}

/// Whether it rolled back only because another operation of the same command failed.
fn is_caused_by_other_operation(view: &OperationView) -> bool {
    view.error
        .as_ref()
        .is_some_and(|error| error.code == Code::BATCH_WENT_BACK)
}

/// The errors of the operation and its nodes. The `releases` are left out of them: if requests fail
/// after a batch, each of its operations reports the same error under its own plugin's name.
fn list_errors(view: &OperationView, releases: &[String]) -> BTreeSet<String> {
    let own_error = if is_caused_by_other_operation(view) {
        None
    } else {
        view.error.as_ref()
    };
    view.steps
        .iter()
        .flat_map(|step| &step.nodes)
        .filter(|node| node.status == NodeResult::Failed || node.status == NodeResult::Excused)
        .map(|node| &node.message)
        .chain(own_error.map(|error| &error.message))
        .map(|message| {
            releases
                .iter()
                .fold(message.clone(), |text, release| text.replace(release, ""))
        })
        .collect()
}

/// Fails if the operation did, after printing the details to standard error.
pub fn ensure_succeeded(client: &Client, view: &OperationView) -> CommandOutcome {
    let has_fully_succeeded = view.phase == Phase::Succeeded && !view.partial;
    if has_fully_succeeded || is_paused_as_requested(view) {
        return Ok(());
    }

    print_failures(view);
    print_rejected_configs(view);
    print_final_state(view);
    print_leftover_files(client, view);
    let details = match view.change {
        // A mere rehearsal belongs to no change.
        0 => view.label().suggest("status"),
        change => SuggestedCommand::new("history")
            .arg(change)
            .group(&view.group),
    };
    set_next_command(Some(format!("details: {details}")));
    Err(CliError::OperationFailed)
}

/// Says what the nodes run now. An excused node is one that the operation went on without.
fn print_final_state(view: &OperationView) {
    let unproven = find_nodes_awaiting_start(view);
    for (node, step) in &unproven {
        note!("▲ {node}: {}", step.message);
    }
    for excuse in &view.excused {
        plain_note!("~ excused {}: {}", excuse.node, excuse.reason);
    }
    if let Some(line) = evidence::describe_rollback(view) {
        note!("↺ {line}");
    } else if let Some(line) = evidence::describe_migrations_left(view) {
        note!("▲ {line}");
    }
    if view.partial && !view.refused.is_empty() {
        note!("▲ partial: everything was restored except the configuration named above.");
    } else if !unproven.is_empty() {
        note!("▲ not proven on the nodes named above: start Kong there, then: kctl status");
    } else if view.partial && view.excused.is_empty() && view.leaves_effects {
        note!("▲ partial: the former release is back, but not all that it needs; see: kctl status");
    } else if view.partial {
        note!(
            "▲ partial: the excused nodes catch up when they can; \
             until then they differ from the others."
        );
    } else if view.phase == Phase::Compensated {
        print_aborted_removal(view);
    }
}

/// The nodes whose last step could not be proven, because Kong does not run there.
fn find_nodes_awaiting_start(view: &OperationView) -> BTreeMap<&String, &NodeStepView> {
    // `Unstage` only deletes files after a rollback, so it says nothing about what Kong runs.
    let nodes = view
        .steps
        .iter()
        .filter(|step| step.name != StepKind::Unstage)
        .flat_map(|step| &step.nodes);
    // A later step of a node replaces its earlier one.
    let mut last_steps: BTreeMap<_, _> = nodes.map(|step| (&step.node, step)).collect();
    last_steps.retain(|_, step| step.code == Code::AWAITS_START);
    last_steps
}

/// Prints each error once, although several nodes and the operation itself may have it.
fn print_failures(view: &OperationView) {
    let failed = view
        .steps
        .iter()
        .flat_map(|step| step.nodes_with(NodeResult::Failed));
    // A failed rehearsal is no fault of the node that ran it. The operation's own error reports it.
    let faults = failed.filter(|node| node.code != Code::REHEARSAL_FAILED);
    let failures = group_by_key(faults.map(|node| ((&node.code, &node.message), &node.node)));
    let mut report = Report::default();
    for ((code, message), nodes) in &failures {
        let message = format!("{}: {message}", join_names(nodes));
        report
            .results
            .push(ReportLine::of_problem(Mark::Failure, &message, code));
    }

    // The operation's error may only quote that of a node.
    if let Some(error) = &view.error
        && !failures
            .iter()
            .any(|((code, message), _)| **code == error.code && error.message.ends_with(*message))
    {
        let mut message = error.message.clone();
        if error.code == Code::REHEARSAL_FAILED
            && let Some(rehearsal) = &view.rehearsal
        {
            // The progress of a batch has printed the findings with the names of their plugins.
            if view.batch.is_empty() {
                show_new_lines(rehearsal_text::list_upgrade_findings(rehearsal, detail()).into());
            }
            // The findings have lines of their own, so the error need not quote them.
            for difference in &rehearsal.differences {
                message = message.replace(&format!(": {}", difference.message), "");
            }
        }
        let mark = Mark::of_error(&error.code);
        report
            .results
            .push(ReportLine::of_problem(mark, &message, &error.code));
    }
    show_report(&report);
}

fn print_rejected_configs(view: &OperationView) {
    for refused in &view.refused {
        match (refused.what.as_str(), refused.id.as_str()) {
            // An empty id means that it is unknown which configurations are affected.
            (_, "") => note!(
                "✖ clients may not get the configurations of {}",
                view.plugins.join(" ")
            ),
            ("", id) => note!("✖ configuration {id} could not be restored"),
            (what, id) => note!("✖ {what} {id} could not be restored"),
        }
        let prefix = if refused.code == Code::ENTITY_REFUSED {
            "Kong said: "
        } else {
            ""
        };
        plain_note!("    {prefix}{}", refused.message);
    }
}

/// Says what was restored after a removal was aborted, which the phase `Compensated` stands for.
fn print_aborted_removal(view: &OperationView) {
    // An old operation lists only the nodes with problems; `forgotten` counts the others.
    let restored_nodes: usize = view
        .steps_of(StepKind::Restore)
        .map(|step| step.nodes.len() + step.forgotten as usize)
        .sum();
    let nodes = if restored_nodes == 0 {
        "no node had dropped the plugin"
    } else {
        "all nodes have the plugin again"
    };
    // The step `Attach` re-creates the configurations that the removal had deleted.
    let configs = match view.steps_of(StepKind::Attach).next() {
        Some(attach) => attach.summary.as_str(),
        None if view.refused.is_empty() => "no configuration was lost",
        None => "see above for its configurations",
    };
    note!("↺ aborted: {nodes}; {configs}.");
}

fn print_leftover_files(client: &Client, view: &OperationView) {
    let unstaged = view.steps_of(StepKind::Unstage).flat_map(|s| &s.nodes);
    let excused_nodes: Vec<_> = unstaged
        .filter(|n| n.status == NodeResult::Excused)
        .map(|n| &n.node)
        .collect();
    if !excused_nodes.is_empty() {
        let who = if client.is_local {
            "a later command"
        } else {
            "the agent"
        };
        note!(
            "  staged files may remain on {}; {who} deletes them as soon as it can",
            join_names(&excused_nodes)
        );
    }
}
