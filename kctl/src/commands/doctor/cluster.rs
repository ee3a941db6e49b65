//! `kctl doctor` with a control plane: checks every node, as its agent sees it, and the control
//! plane itself.

use std::collections::BTreeSet;

use kctl_client::output::{prefix_lines, warn};
use kctl_client::{CommandContext, CommandOutcome, query};
use kctl_doctor::bug_report::BugReport;
use kctl_doctor::{DoctorFinding, DoctorNote};
use kctl_protocol::attention::{self, AttentionItem};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::{NodeView, StatusView};
use serde::Serialize;

use super::{fail_on_findings, overall_status, read_kernel_release, show};
use crate::cli::DoctorArgs;
use crate::commands::konnect;

const LOCAL_REPORT: &str = "kctl doctor --local --report";

#[derive(Serialize)]
struct Report {
    /// `ok`, `warnings` or `errors`.
    status: &'static str,
    findings: Vec<DoctorFinding>,
    /// Checks that kctl cannot make on a node. They change neither `status` nor the exit code.
    notes: Vec<DoctorNote>,
    /// What was checked and is fine.
    passed: Vec<String>,
}

pub(crate) async fn run(ctx: &CommandContext, args: &DoctorArgs) -> CommandOutcome {
    if args.report {
        return print_bug_report(ctx, &args.node).await;
    }
    let report = match ctx.client.status().await {
        Ok(view) => {
            let mut report = check_cluster(&view, &args.node)?;
            // Konnect's schemas concern the whole group, so `--node` skips them.
            if args.node.is_empty() {
                let schemas = konnect::doctor::compare_cluster(&ctx.client, &view).await;
                report.findings.extend(schemas.findings);
                report.passed.extend(schemas.passed);
                report.status = overall_status(&report.findings);
            }
            report
        }
        Err(fault) if matches!(fault.code, Code::NO_QUORUM | Code::NOT_LEADER) => {
            let findings = diagnose_without_leader(ctx, &fault).await;
            Report {
                status: overall_status(&findings),
                findings,
                notes: Vec::new(),
                passed: Vec::new(),
            }
        }
        Err(fault) => return Err(fault.into()),
    };

    let text = || {
        show::render_findings(&merge_across_nodes(&report.findings))
            + &prefix_lines("✔ ", &report.passed)
            + &show::render_notes(&report.notes)
    };
    ctx.printer.print_value(&report, report.status, text)?;

    if args.fix && !report.findings.is_empty() {
        let message =
            "--fix without --local repairs nothing: nodes are repaired on the nodes themselves";
        return Err(Fault::new(Code::FIX_ON_NODE, message)
            .hint("run each fix line on its node")
            .into());
    }
    fail_on_findings(&report.findings)
}

async fn print_bug_report(ctx: &CommandContext, selected_nodes: &[String]) -> CommandOutcome {
    let mut view = ctx
        .client
        .status()
        .await
        .map_err(|fault| fault.hint(LOCAL_REPORT))?;
    let findings = check_cluster(&view, selected_nodes)?.findings;
    if !selected_nodes.is_empty() {
        view.nodes.retain(|node| selected_nodes.contains(&node.id));
    }
    let report = BugReport::of_cluster(&read_kernel_release(), &view, &findings);
    warn([format!(
        "to try a preflight and a rehearsal too, run on a node: {LOCAL_REPORT}"
    )]);
    ctx.printer
        .print_value(&report, "report", || report.to_string())
}

/// Reports on `selected_nodes`, or on the whole cluster if that list is empty.
fn check_cluster(view: &StatusView, selected_nodes: &[String]) -> Result<Report, Fault> {
    for name in selected_nodes {
        if view.nodes.iter().all(|node| node.id != *name) {
            let message = format!("there is no node {name}");
            return Err(Fault::new(Code::NODE_NOT_FOUND, message).hint("kctl node list"));
        }
    }

    let mut findings = list_findings(view);
    let mut nodes: Vec<&NodeView> = view.nodes.iter().collect();
    if !selected_nodes.is_empty() {
        findings.retain(|f| {
            f.node
                .as_ref()
                .is_some_and(|id| selected_nodes.contains(id))
        });
        nodes.retain(|node| selected_nodes.contains(&node.id));
    }

    let notes = list_notes(&nodes);
    let nodes_with_findings: BTreeSet<_> = findings.iter().flat_map(|f| &f.node).collect();
    let passed = nodes
        .into_iter()
        .filter(|node| !nodes_with_findings.contains(&node.id))
        .map(describe_healthy_node)
        .collect();
    Ok(Report {
        status: overall_status(&findings),
        findings,
        notes,
        passed,
    })
}

/// Nodes with the same causes share a note.
fn list_notes(nodes: &[&NodeView]) -> Vec<DoctorNote> {
    let mut notes: Vec<DoctorNote> = Vec::new();
    for node in nodes {
        for mut note in list_notes_of(node) {
            match notes.iter_mut().find(|other| other.message == note.message) {
                Some(other) => other.nodes.push(node.id.clone()),
                None => {
                    note.nodes.push(node.id.clone());
                    notes.push(note);
                }
            }
        }
    }
    notes
}

/// What the agent cannot observe of Kong's traffic, and whether it cannot rehearse.
fn list_notes_of(node: &NodeView) -> Vec<DoctorNote> {
    let mut notes = Vec::new();
    // Blind spots are the facts about requests that Kong's access log lacks.
    if let Some(item) = attention::find_blind_spots(node) {
        notes.push(DoctorNote {
            details: item.details,
            fix: item.remedy.text,
            ..DoctorNote::of(item.code, &item.message)
        });
    }
    // `NO_SEAL`: the node cannot sandbox a temporary Kong, so it runs no rehearsals.
    let mut conditions = node.conditions.iter();
    if let Some(condition) = conditions.find(|condition| condition.code == Code::NO_SEAL) {
        notes.push(DoctorNote::of(Code::NO_SEAL, &condition.message));
    }
    notes
}

/// Findings without a leader. Every member reports the membership, even without a quorum.
async fn diagnose_without_leader(ctx: &CommandContext, fault: &Fault) -> Vec<DoctorFinding> {
    let no_leader = DoctorFinding::error(fault.code.clone(), &fault.message)
        .detail("no change can be made; agents and Kong keep running unchanged")
        .fix("start members until a majority runs: systemctl start kctl-control-plane");
    let mut findings = vec![no_leader];
    if let Ok(cluster) = query::get_cluster(&ctx.client).await {
        for problem in attention::find_member_problems(&cluster) {
            findings.push(to_finding(problem));
        }
    }
    findings
}

/// All problems in the status of the cluster, errors before warnings.
pub fn list_findings(view: &StatusView) -> Vec<DoctorFinding> {
    let mut findings: Vec<DoctorFinding> = attention::find_problems(view)
        .into_iter()
        .map(to_finding)
        .collect();
    findings.sort_by_key(|f| f.severity);
    findings
}

fn to_finding(item: AttentionItem) -> DoctorFinding {
    let AttentionItem {
        is_error,
        code,
        node,
        subject,
        message,
        details,
        remedy,
    } = item;
    let constructor = if is_error {
        DoctorFinding::error
    } else {
        DoctorFinding::warning
    };
    let fix = remedy.text_for(node.as_deref());
    DoctorFinding {
        node,
        subject,
        details,
        ..constructor(code, message).fix(fix)
    }
}

/// Merges equal findings of several nodes, for people. Programs get each finding separately.
fn merge_across_nodes(findings: &[DoctorFinding]) -> Vec<DoctorFinding> {
    let mut groups: Vec<Vec<&DoctorFinding>> = Vec::new();
    for finding in findings {
        match groups
            .iter_mut()
            .find(|group| differs_only_in_node(group[0], finding))
        {
            Some(group) => group.push(finding),
            None => groups.push(vec![finding]),
        }
    }

    let mut merged = Vec::new();
    for group in groups {
        let mut finding = group[0].clone();
        if finding.node.is_some() {
            let nodes: Vec<&str> = group.iter().filter_map(|f| f.node.as_deref()).collect();
            // The field is only printed from here on, so it can hold a list such as `a, b, c`.
            finding.node = Some(attention::join_names(&nodes));
        }
        merged.push(finding);
    }
    merged
}

fn differs_only_in_node(first: &DoctorFinding, second: &DoctorFinding) -> bool {
    let on_same_node = DoctorFinding {
        node: first.node.clone(),
        ..second.clone()
    };
    *first == on_same_node
}

fn describe_healthy_node(view: &NodeView) -> String {
    let id = &view.id;
    let plugins = plural::count(view.plugins.len(), "plugin");
    let kong = &view.kong_version;
    match &view.hold {
        Some(hold) => {
            let why = if hold.reason.is_empty() {
                String::new()
            } else {
                format!(" ({})", hold.reason)
            };
            format!("{id} is held{why} and otherwise healthy; release it: kctl node unhold {id}")
        }
        None => format!("{id} is healthy ({plugins}, Kong {kong})"),
    }
}
