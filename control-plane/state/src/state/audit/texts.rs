//! Words the audit record of each command: its verb, its subject and its detail.
//!
//! ```text
//! verb                 subject             detail
//! operation.dispatch   the operation's id  step 2: kong-1, kong-2
//! ```
//!
//! Every member of the control plane hashes these texts itself, so all must write the same ones. A
//! text may therefore change only with a new [format](kctl_protocol::format).

use std::collections::BTreeMap;
use std::fmt::Display;

use kctl_protocol::audit::{AuditEntry, AuditSubject};
use kctl_protocol::digest::Digest;
use kctl_protocol::name::{GroupName, NodeId, PluginName};
use kctl_protocol::operation_id::OperationId;

use super::AuditDraft;
use crate::state::command::Command;
use crate::state::configs::{ConfigRevision, WatchOutcome};
use crate::state::model::Release;
use crate::state::operation::Operation;
use crate::state::pruning::{PruneRecord, group_by_plugin};
use crate::state::stored::audit::join_with_commas;

/// Drafts the record for the start of an operation.
pub(super) fn describe_start(operation: &Operation) -> AuditDraft {
    // With this flag, the caller vouches that Kong has no configuration of the plugin to remove.
    let confirmation = if operation.policy.configs_gone {
        "; --configs-gone: confirmed by the caller, not checked"
    } else {
        ""
    };
    AuditDraft {
        verb: if operation.policy.rehearsal_only {
            "rehearse"
        } else {
            operation.kind.as_str()
        },
        subject: AuditSubject {
            group: operation.group.to_string(),
            plugin: operation.plugin.to_string(),
            ..operation_subject(&operation.id)
        },
        reason: operation.reason.clone(),
        request_id: operation.command_id().to_owned(),
        detail: format!("{} {}{confirmation}", operation.version, operation.release),
        who: None,
    }
}

fn describe_upload(release: &Release) -> AuditDraft {
    AuditDraft::new(
        "release.register",
        plugin_subject(&release.plugin),
        format!("{} {}", release.version, release.digest),
    )
}

/// Drafts the record for a new signature of a known release.
pub(super) fn describe_signing(release: &Release) -> AuditDraft {
    AuditDraft {
        verb: "release.sign",
        ..describe_upload(release)
    }
}

fn describe_pruning(
    plugin: &PluginName,
    releases: &BTreeMap<Digest, String>,
    reason: &str,
) -> AuditDraft {
    AuditDraft::new(
        "release.prune",
        plugin_subject(plugin),
        join_with_commas(
            releases
                .iter()
                .map(|(digest, version)| format!("{version} {digest}")),
        ),
    )
    .with_reason(reason)
}

/// Drafts one record for each plugin that loses releases, or a single one if none does.
pub(super) fn describe_prune_batch(record: &PruneRecord, reason: &str) -> Vec<AuditDraft> {
    if record.releases.is_empty() {
        let draft = AuditDraft::new(
            "release.prune",
            AuditSubject::default(),
            "no release".into(),
        );
        return vec![AuditDraft {
            request_id: record.request.id.clone(),
            ..draft.with_reason(reason)
        }];
    }
    group_by_plugin(&record.releases)
        .iter()
        .map(|(plugin, releases)| AuditDraft {
            request_id: record.request.id.clone(),
            ..describe_pruning(plugin, releases, reason)
        })
        .collect()
}

/// Turns the draft of a revision into one for each plugin that it is known to edit.
pub(super) fn split_by_plugin(draft: AuditDraft, revision: &ConfigRevision) -> Vec<AuditDraft> {
    let mut drafts = Vec::new();
    for (plugin, edits) in revision.edits.iter().flat_map(|edits| &edits.by_plugin) {
        let mut own = draft.clone();
        own.subject.plugin.clone_from(plugin);
        own.detail = format!("{}; {}", draft.detail, edits.describe(plugin).join("; "));
        drafts.push(own);
    }
    if drafts.is_empty() {
        vec![draft]
    } else {
        drafts
    }
}

/// Drafts the record of a command. [`Command`] documents what each command does.
pub(super) fn describe_command(command: &Command) -> AuditDraft {
    match command {
        Command::RegisterNode {
            node, group, boot, ..
        } => AuditDraft {
            who: Some(["node/", node.as_str()].concat()),
            ..AuditDraft::new(
                "node.register",
                group_node_subject(group, node),
                // `boot` counts the starts of the node's agent.
                format!("start {boot}"),
            )
        },
        Command::RegisterRelease { release } => describe_upload(release),
        Command::PruneReleases {
            plugin,
            releases,
            reason,
            ..
        } => describe_pruning(plugin, releases, reason),
        Command::StartOperation { operation } => describe_start(operation),
        // Never reached. The caller describes each part of a batch, and the arrivals and
        // departures of containers get no records.
        Command::StartBatch { .. }
        | Command::PruneBatch { .. }
        | Command::ChangeEphemeral { .. } => AuditDraft::default(),
        Command::StartChange { group, change, .. } => {
            let tasks: Vec<_> = change.steps.iter().map(|step| step.task.as_str()).collect();
            let detail = format!("{}: {}", change.kind, tasks.join("; "));
            AuditDraft {
                request_id: change.request.id.clone(),
                ..AuditDraft::new("change.start", group_subject(group), detail)
                    .with_reason(&change.reason)
            }
        }
        Command::AdvanceChange {
            group,
            change,
            step,
            failure,
            way_back,
        } => {
            // The history counts steps from 1.
            let step = step + 1;
            let detail = match failure {
                None => format!("change {change}: step {step} has started"),
                Some(failure) if !way_back.is_empty() => {
                    format!("change {change} goes back: {}", failure.code)
                }
                Some(failure) => format!("change {change} stops at step {step}: {}", failure.code),
            };
            AuditDraft::new("change.advance", group_subject(group), detail)
        }
        Command::Dispatch {
            operation,
            step,
            nodes,
        } => describe_step("operation.dispatch", operation, *step, nodes),
        Command::Settle {
            operation,
            step,
            verdicts,
            ..
        } => describe_step("operation.settle", operation, *step, verdicts.keys()),
        Command::AssignRehearsal {
            operation,
            step,
            node,
        } => describe_step("operation.rehearse", operation, *step, [node]),
        Command::ConcludeRehearsal {
            operation, report, ..
        } => AuditDraft::new(
            "operation.rehearsed",
            operation_subject(operation),
            format!(
                "configurations: {} of {}; failures: {}",
                report.rehearsed,
                report.configurations,
                report.failures().count()
            ),
        ),
        Command::AdvanceCursor {
            operation,
            from: step,
            summary,
            ..
        } => AuditDraft::new(
            "operation.advance",
            operation_subject(operation),
            describe_advance(*step, summary),
        ),
        Command::Reroute {
            operation,
            from: step,
            phase,
            error,
            ..
        } => {
            let why = error
                .as_ref()
                .map(|error| format!(": {}", error.code))
                .unwrap_or_default();
            AuditDraft::new(
                "operation.reroute",
                operation_subject(operation),
                format!("at step {step}, {}{why}", phase.as_str()),
            )
        }
        Command::AssignApplier {
            operation, node, ..
        } => AuditDraft::new(
            "operation.applier",
            AuditSubject {
                node: node.to_string(),
                ..operation_subject(operation)
            },
            String::new(),
        ),
        Command::RecordEntities {
            operation,
            step,
            entities,
            ..
        } => describe_step(
            "operation.record-entities",
            operation,
            *step,
            entities.keys(),
        ),
        Command::ConcludeAttach {
            operation,
            from: step,
            refused,
            summary,
        } => {
            let without = if refused.is_empty() {
                String::new()
            } else {
                format!(" without {}", join_with_commas(refused.keys()))
            };
            AuditDraft::new(
                "operation.attached",
                operation_subject(operation),
                format!("step {step}: {summary}{without}"),
            )
        }
        Command::Pin {
            group,
            plugin,
            version,
        } => {
            let subject = AuditSubject {
                plugin: plugin.to_string(),
                ..group_subject(group)
            };
            match version {
                Some(version) => AuditDraft::new("plugin.pin", subject, version.clone()),
                None => AuditDraft::new("plugin.unpin", subject, String::new()),
            }
        }
        Command::MintSealingKey { .. } => AuditDraft::new(
            "cluster.sealing-key",
            AuditSubject::default(),
            String::new(),
        ),
        Command::ChangeSealingKey { sealing, .. } => AuditDraft::new(
            "cluster.sealing-key",
            AuditSubject::default(),
            sealing.key.clone(),
        ),
        Command::FinishOperation {
            operation, phase, ..
        } => AuditDraft::new(
            "operation.finish",
            operation_subject(operation),
            phase.to_string(),
        ),
        Command::FailVerifiedNodes {
            operation,
            step,
            failures,
        } => describe_step("operation.relapse", operation, *step, failures.keys()),
        Command::Pause {
            operation,
            from: step,
            ..
        } => AuditDraft::new(
            "operation.hold",
            operation_subject(operation),
            format!("at step {step}"),
        ),
        Command::Intervene {
            operation,
            request,
            reason,
            what,
        } => AuditDraft {
            verb: "operation.step-in",
            subject: AuditSubject {
                node: what.node().map(ToString::to_string).unwrap_or_default(),
                ..operation_subject(operation)
            },
            reason: reason.clone(),
            request_id: request.id.clone(),
            detail: what.as_str().into(),
            who: None,
        },
        Command::ForgetLeftover {
            group,
            plugin,
            node,
            ..
        } => AuditDraft::new(
            "leftover.forget",
            AuditSubject {
                plugin: plugin.to_string(),
                ..group_node_subject(group, node)
            },
            String::new(),
        ),
        Command::AdmitMember {
            id,
            address,
            reason,
        } => AuditDraft::new("member.admit", member_subject(*id), address.grpc.clone())
            .with_reason(reason),
        Command::DismissMember { id, reason } => {
            AuditDraft::new("member.dismiss", member_subject(*id), String::new())
                .with_reason(reason)
        }
        Command::ChangeNode {
            node,
            change,
            reason,
        } => {
            AuditDraft::new(change.verb(), node_subject(node), change.detail()).with_reason(reason)
        }
        Command::SetConfigs { group, revision } => AuditDraft {
            reason: revision.reason.clone(),
            request_id: revision.request.id.clone(),
            ..AuditDraft::new(
                "config.set",
                group_subject(group),
                format!("revision {}: {}", revision.number, revision.summary),
            )
        },
        Command::AssignConfigApplier { group, node, .. } => AuditDraft::new(
            "config.applier",
            group_node_subject(group, node),
            String::new(),
        ),
        Command::AmendConfigs { group, .. } => AuditDraft::new(
            "config.stored",
            group_subject(group),
            "Kong has generated or changed values".to_owned(),
        ),
        Command::ConcludeConfigs { group, refused, .. } => {
            let without = if refused.is_empty() {
                String::new()
            } else {
                format!("without {}", join_with_commas(refused.keys()))
            };
            AuditDraft::new("config.applied", group_subject(group), without)
        }
        Command::ConcludeWatch {
            group,
            revision,
            outcome,
        } => AuditDraft::new(
            "config.watched",
            group_subject(group),
            describe_watch_of(*revision, outcome),
        ),
        Command::AcceptDenials {
            group,
            revisions,
            reason,
        } => AuditDraft::new(
            "config.accept",
            group_subject(group),
            format!("denials of revision {}", join_with_commas(revisions)),
        )
        .with_reason(reason),
        Command::RecordHealed {
            group,
            node,
            healed,
            ..
        } => AuditDraft::new(
            "config.heal",
            group_node_subject(group, node),
            healed.what.join("; "),
        ),
        Command::ChangeGroup {
            group,
            change,
            reason,
        } => AuditDraft::new(change.verb(), group_subject(group), change.detail())
            .with_reason(reason),
        Command::ChangeAccess { change, reason } => {
            AuditDraft::new(change.verb(), AuditSubject::default(), change.detail())
                .with_reason(reason)
        }
        Command::RecordClockLead { .. } => {
            let detail = "the leader's wall clock has stepped".to_owned();
            AuditDraft::new("cluster.clock", AuditSubject::default(), detail)
        }
        Command::Migrate { .. } => {
            AuditDraft::new("cluster.migrate", AuditSubject::default(), String::new())
        }
        Command::ApproveNode {
            node,
            epoch,
            reason,
        } => AuditDraft::new(
            "node.approve",
            node_subject(node),
            format!("from epoch {epoch}"),
        )
        .with_reason(reason),
    }
}

fn describe_watch_of(revision: u32, outcome: &WatchOutcome) -> String {
    format!("revision {revision}: {}", describe_watch(outcome))
}

/// Returns the result of the revision's watch, if `record` reports the end of that watch.
pub fn restate_watch(record: &AuditEntry, revision: &ConfigRevision) -> Option<String> {
    let outcome = revision.outcome()?;
    (*record.detail == describe_watch_of(revision.number, outcome)).then(|| describe_watch(outcome))
}

/// The result of watching the traffic after a change of configurations: the code of the worst
/// failure, or else a sentence about what was checked.
fn describe_watch(outcome: &WatchOutcome) -> String {
    match (&outcome.undo_failure, &outcome.harm) {
        (Some(undo_failure), _) => undo_failure.code.to_string(),
        (None, Some(harm)) => harm.code.to_string(),
        (None, None) if outcome.denials.is_some() => {
            format!("CONFIG_DENIES; {}", outcome.checked)
        }
        (None, None) => outcome.checked.clone(),
    }
}

/// Drafts a record that lists what a step of an operation was about, such as its nodes.
fn describe_step(
    verb: &'static str,
    operation: &OperationId,
    step: usize,
    items: impl IntoIterator<Item: Display>,
) -> AuditDraft {
    let detail = format!("step {step}: {}", join_with_commas(items));
    AuditDraft::new(verb, operation_subject(operation), detail)
}

fn describe_advance(step: usize, summary: &str) -> String {
    if summary.is_empty() {
        format!("step {step} is over {summary}")
    } else {
        format!("step {step} is over: {summary}")
    }
}

fn operation_subject(operation: &OperationId) -> AuditSubject {
    AuditSubject {
        operation: operation.to_string(),
        ..AuditSubject::default()
    }
}

fn group_subject(group: &GroupName) -> AuditSubject {
    AuditSubject {
        group: group.to_string(),
        ..AuditSubject::default()
    }
}

fn group_node_subject(group: &GroupName, node: &NodeId) -> AuditSubject {
    AuditSubject {
        node: node.to_string(),
        ..group_subject(group)
    }
}

fn plugin_subject(plugin: &PluginName) -> AuditSubject {
    AuditSubject {
        plugin: plugin.to_string(),
        ..AuditSubject::default()
    }
}

fn node_subject(node: &NodeId) -> AuditSubject {
    AuditSubject {
        node: node.to_string(),
        ..AuditSubject::default()
    }
}

fn member_subject(id: u64) -> AuditSubject {
    AuditSubject {
        member: id.to_string(),
        ..AuditSubject::default()
    }
}
