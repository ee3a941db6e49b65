//! `kctl cluster init` and `kctl node init`: set up this machine as a member or a node.
//!
//! ```text
//! member, node: check the input, read the machine ──facts──▶ plan (pure) ──steps──▶ execute, or print for --dry-run
//! ```
//!
//! A plan has only the steps that are still missing, so a repeat continues where a failure left off. The first step
//! uses the join token: a token that the cluster rejects leaves the machine as it was.

pub mod address;
pub mod execute;
pub mod files;
pub mod join;
pub mod machine;
pub mod plan;
pub mod service;

use kctl_shared::certificate::JoinRole;
use serde::Serialize;

use crate::fail::Outcome;
use crate::output::{Printer, prefix_lines};
use plan::Plan;

/// The command with which a machine joins. The token is its last word, and scripts rely on that.
pub fn join_command(role: JoinRole, group: &str, token: &str) -> String {
    let noun = if role == JoinRole::Node {
        "node"
    } else {
        "cluster"
    };
    let group = if role == JoinRole::Node && !group.is_empty() {
        format!(" --group {group}")
    } else {
        String::new()
    };
    format!("kctl {noun} init{group} --join-token {token}")
}

/// The result of either command.
#[derive(Serialize)]
struct Report<'a, T> {
    #[serde(flatten)]
    subject: T,
    dry_run: bool,
    /// What was done, or would be.
    steps: Vec<StepView>,
    /// What is left for a person to do.
    warnings: &'a [String],
}

#[derive(Serialize)]
struct StepView {
    action: &'static str,
    description: String,
}

/// Prints the result. `done` is the text for a run that was not dry; its steps were printed as they ended.
pub fn report(
    printer: &Printer,
    plan: &Plan,
    subject: impl Serialize,
    name: &str,
    done: Option<String>,
) -> Outcome {
    let view = |step: &plan::Step| StepView {
        action: step.action(),
        description: step.to_string(),
    };
    let steps = plan.steps.iter().map(view).collect();
    let report = Report {
        subject,
        dry_run: done.is_none(),
        steps,
        warnings: &plan.warnings,
    };

    printer.one(&report, name, || {
        let warnings = prefix_lines("▲ ", &plan.warnings);
        match done {
            Some(done) => warnings + &done,
            None => format!(
                "Without --dry-run, kctl will:\n{}{warnings}",
                prefix_lines("  ", &plan.steps)
            ),
        }
    })
}
