//! `kctl doctor` with a control plane: checks every node, as its agent sees it, and the control plane itself.

use std::collections::BTreeSet;

use kctl_doctor::Finding;
use kctl_shared::attention::{self, AttentionItem};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::plural;
use kctl_shared::proto::v1::{NodeView, StatusView};
use serde::Serialize;

use super::{show, status, verdict};
use crate::cli::DoctorArgs;
use crate::command_context::CommandContext;
use crate::fail::Outcome;
use crate::output::prefix_lines;
use crate::query;

#[derive(Serialize)]
struct Report {
    /// `ok`, `warnings` or `errors`.
    status: &'static str,
    findings: Vec<Finding>,
    /// What was checked and is fine.
    passed: Vec<String>,
}

pub async fn run(ctx: &CommandContext, args: &DoctorArgs) -> Outcome {
    let (findings, passed) = match ctx.client.status().await {
        Ok(view) => {
            if let Some(node) = args
                .node
                .iter()
                .find(|name| view.nodes.iter().all(|n| n.id != **name))
            {
                return Err(
                    Fault::new(Code::NODE_NOT_FOUND, format!("there is no node {node}"))
                        .hint("kctl node list")
                        .into(),
                );
            }
            let only = |f: &Finding| {
                args.node.is_empty() || f.node.as_ref().is_some_and(|n| args.node.contains(n))
            };
            let mut findings = of(&view);
            findings.retain(only);
            let troubled: BTreeSet<_> = findings.iter().filter_map(|f| f.node.clone()).collect();
            let nodes = view
                .nodes
                .iter()
                .filter(|n| args.node.is_empty() || args.node.contains(&n.id));
            (
                findings,
                nodes
                    .filter(|n| !troubled.contains(&n.id))
                    .map(sound)
                    .collect(),
            )
        }
        Err(fault) if matches!(fault.code, Code::NO_QUORUM | Code::NOT_LEADER) => {
            (leaderless(ctx, &fault).await, Vec::new())
        }
        Err(fault) => return Err(fault.into()),
    };

    let report = Report {
        status: status(&findings),
        findings,
        passed,
    };
    let text = || show::findings(&together(&report.findings)) + &prefix_lines("✔ ", &report.passed);
    ctx.printer.one(&report, report.status, text)?;

    if args.fix && !report.findings.is_empty() {
        let message =
            "--fix without --local repairs nothing: nodes are repaired on the nodes themselves";
        return Err(Fault::new(Code::FIX_ON_NODE, message)
            .hint("run each fix line on its node")
            .into());
    }
    verdict(&report.findings)
}

/// Findings without a leader. Every member reports the membership, even without a quorum.
async fn leaderless(ctx: &CommandContext, fault: &Fault) -> Vec<Finding> {
    let first = Finding::error(fault.code.clone(), &fault.message)
        .detail("no change can be made; agents and Kong keep running unchanged")
        .fix("start members until a majority runs: systemctl start kctl-control-plane");
    let asked = query::get_cluster(&ctx.client).await;
    std::iter::once(first)
        .chain(asked.iter().flat_map(attention::members).map(finding))
        .collect()
}

/// All problems that the overview shows, the worst first.
pub fn of(view: &StatusView) -> Vec<Finding> {
    let mut found: Vec<Finding> = attention::found(view).into_iter().map(finding).collect();
    found.sort_by_key(|f| f.severity);
    found
}

fn finding(trouble: AttentionItem) -> Finding {
    let AttentionItem {
        grave,
        code,
        node,
        subject,
        message,
        details,
        remedy,
    } = trouble;
    let new = if grave {
        Finding::error
    } else {
        Finding::warning
    };
    let fix = remedy.on(node.as_deref());
    Finding {
        node,
        subject,
        details,
        ..new(code, message).fix(fix)
    }
}

/// Merges equal findings of several nodes, for people. Programs get each finding separately.
fn together(findings: &[Finding]) -> Vec<Finding> {
    let mut groups: Vec<(Finding, Vec<&str>)> = Vec::new();
    for finding in findings {
        let same = |(first, _): &&mut (Finding, _)| {
            *first
                == Finding {
                    node: first.node.clone(),
                    ..finding.clone()
                }
        };
        match groups.iter_mut().find(same) {
            Some((_, nodes)) => nodes.extend(finding.node.as_deref()),
            None => groups.push((
                finding.clone(),
                finding.node.iter().map(String::as_str).collect(),
            )),
        }
    }
    let joined = |(first, nodes): (Finding, Vec<&str>)| Finding {
        node: first.node.as_ref().map(|_| attention::names(&nodes)),
        ..first
    };
    groups.into_iter().map(joined).collect()
}

fn sound(view: &NodeView) -> String {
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
