//! Sets this machine up as a member or a node, for `kctl cluster init` and `kctl node init`.
//!
//! The command checks its input and reads the [`machine`]. From these facts, [`plan`] decides the
//! steps, without I/O. [`execute`] runs them; `--dry-run` only prints them.
//!
//! A plan has only the steps that are still missing, so a repeat continues where a failure left
//! off. The first step uses the join token: a token that the cluster rejects leaves the machine as
//! it was.
//!
//! [`local`] is for `--local`, which sets up a member and an agent for the length of one command.
//!
//! May use: `kctl-client`, `kctl-conf-editor`, `kctl-control-plane`, `kctl-doctor`, `kctl-host`,
//! `kctl-kong`, `kctl-kong-adapter`, `kctl-net`, `kctl-node-agent`, `kctl-protocol`, `kctl-raft`,
//! `kctl-reconcile`.

pub mod address;
pub mod execute;
pub mod files;
pub mod join;
pub mod local;
pub mod machine;
pub mod plan;
pub mod service;

use kctl_client::CommandOutcome;
use kctl_client::output::{Printer, prefix_lines};
use kctl_protocol::certificate::JoinRole;
use serde::Serialize;

use plan::SetupPlan;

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
    /// The facts about the new member or node.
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

/// Prints the result. `result_text` is `None` for a dry run, which lists the planned steps instead.
/// A real run has already printed each step as it ended.
///
/// `-o json` includes the fields of `subject`. `-o name` prints only `name`, such as `node/ID`.
pub fn print_report(
    printer: &Printer,
    plan: &SetupPlan,
    subject: impl Serialize,
    name: &str,
    result_text: Option<String>,
) -> CommandOutcome {
    let view = |step: &plan::SetupStep| StepView {
        action: step.action(),
        description: step.to_string(),
    };
    let steps = plan.steps.iter().map(view).collect();
    let report = Report {
        subject,
        dry_run: result_text.is_none(),
        steps,
        warnings: &plan.warnings,
    };

    printer.print_value(&report, name, || {
        let warnings = prefix_lines("▲ ", &plan.warnings);
        match result_text {
            Some(result_text) => warnings + &result_text,
            None => format!(
                "Without --dry-run, kctl will:\n{}{warnings}",
                prefix_lines("  ", &plan.steps)
            ),
        }
    })
}
