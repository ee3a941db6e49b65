//! The dashboard's buttons `undo` and `remove` of a plugin, at `/plugins/{name}/{verb}`.
//!
//! Each makes the same gRPC call as `kctl plugin VERB`: first as a dry run for the preview, and
//! again after the person has confirmed.

use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::operation::{OperationKind, StepKind};
use kctl_protocol::plural;
use kctl_protocol::preview;
use kctl_protocol::proto::v1::{
    OperationAccepted, OperationView, RemoveRequest, RevisionView, Target, UndoRequest,
};
use kctl_protocol::suggestion::SuggestedCommand;

use super::{Action, Mode, Preview, no_such_verb, request_id};
use crate::http::page::plugin::PluginInGroup;
use crate::http::page::request::into_message;
use crate::http::page::{PageRequest, link};

/// Stands for the revision before the newest one in an [`UndoRequest`].
const PREVIOUS_REVISION: u32 = 0;

#[derive(Debug)]
pub(in crate::http::page) struct PluginAction {
    verb: Verb,
    group: String,
    /// The nodes that the plugin was installed on by name; empty: all nodes of the group.
    nodes: Vec<String>,
    /// The newest revision, if that removed the plugin.
    removal: Option<RevisionView>,
}

#[derive(Clone, Copy, Debug)]
enum Verb {
    /// Returns to the revision with this number, or to [`PREVIOUS_REVISION`].
    Undo(u32),
    Remove,
}

impl Verb {
    /// Parses the end of the URL: `remove`, `undo` or `undo?to=3`.
    fn from_request(request: &PageRequest) -> Result<Self, Fault> {
        let to = &request.query.to;
        match request.verb.as_str() {
            "remove" => Ok(Self::Remove),
            "undo" if to.is_empty() => Ok(Self::Undo(PREVIOUS_REVISION)),
            "undo" => to.parse().map(Self::Undo).map_err(|_| {
                let message = format!("{to:?} is not the number of a revision");
                Fault::new(Code::REVISION_NOT_FOUND, message)
            }),
            _ => Err(no_such_verb(request)),
        }
    }
}

impl PluginAction {
    fn targets_all_nodes(&self) -> bool {
        self.nodes.is_empty()
    }

    async fn send(
        &self,
        request: &PageRequest,
        reason: String,
        mode: Mode,
    ) -> Result<OperationAccepted, Fault> {
        let dry_run = mode == Mode::DryRun;
        let request_id = request_id();
        let plugin = request.name.clone();
        let group = self.group.clone();
        let target = Some(Target {
            all_nodes: self.targets_all_nodes(),
            nodes: self.nodes.clone(),
        });

        let mut client = request.plugin_client();
        into_message(match self.verb {
            Verb::Undo(to) => {
                let message = UndoRequest {
                    request_id,
                    plugin,
                    group,
                    to,
                    target,
                    reason,
                    dry_run,
                    ..Default::default()
                };
                client.undo(message).await
            }
            Verb::Remove => {
                let message = RemoveRequest {
                    request_id,
                    plugin,
                    group,
                    target,
                    reason,
                    dry_run,
                    ..Default::default()
                };
                client.remove(message).await
            }
        })
    }

    /// The warning that an undo brings a removed plugin to more nodes than its removal took it
    /// from.
    fn more_nodes_warning(&self, request: &PageRequest, plan: &OperationView) -> Option<String> {
        let removal_id = &self.removal.as_ref()?.operation;
        let removal = request.reads().operation(removal_id)?;
        let removed_count = node_count(&removal)?;
        let install_count = node_count(plan)?;
        if install_count <= removed_count {
            return None;
        }
        let command = SuggestedCommand::new("plugin undo")
            .arg(&request.name)
            .node("NODE")
            .group(&self.group);
        let nodes = plural::count(install_count, "node");
        Some(format!(
            "This installs it on {nodes}, but it was removed from {removed_count}. To choose the \
             nodes: {command}"
        ))
    }

    fn describe_undo(&self, name: &str, plan: &OperationView) -> String {
        let group = &self.group;
        let nodes = if self.targets_all_nodes() {
            "all nodes".into()
        } else {
            join_names(&self.nodes)
        };
        let revision = match &self.removal {
            // An undo that names a removal brings back the release which that removal took away.
            Some(removal) if removal.revision == plan.undo_to => "as before its removal".into(),
            _ => format!("revision {}", plan.undo_to),
        };
        let restores_configs = plan.steps_of(StepKind::Attach).next().is_some();
        let configs = if restores_configs {
            " The configurations that its removal deleted are created again."
        } else {
            ""
        };
        format!(
            "{name} returns to {} ({revision}) on {nodes} of group {group}.{configs}",
            plan.version
        )
    }

    /// The command that makes the same change in a terminal.
    fn build_command(&self, name: &str, plan: &OperationView) -> SuggestedCommand {
        let mut command = match self.verb {
            Verb::Remove => SuggestedCommand::new("plugin remove").arg(name),
            Verb::Undo(_) => SuggestedCommand::new("plugin undo")
                .arg(name)
                .arg("--to")
                .arg(plan.undo_to),
        };
        if self.targets_all_nodes() {
            command = command.all_nodes();
        }
        for node in &self.nodes {
            command = command.node(node);
        }
        command.group(&self.group)
    }
}

/// The number of nodes in the operation's largest step. An old operation no longer lists all its
/// nodes, and `forgotten` counts the rest.
fn node_count(operation: &OperationView) -> Option<usize> {
    operation
        .steps
        .iter()
        .map(|step| step.nodes.len() + step.forgotten as usize)
        .max()
}

impl Action for PluginAction {
    fn from_request(request: &PageRequest) -> Result<Self, Fault> {
        let verb = Verb::from_request(request)?;
        let subject = PluginInGroup::from_request(request)?;
        let nodes = subject
            .installed
            .map(|plugin| plugin.target_nodes.clone())
            .unwrap_or_default();
        let removal = subject
            .history
            .last()
            .filter(|newest| newest.what == OperationKind::Remove)
            .cloned();
        Ok(Self {
            verb,
            group: subject.group,
            nodes,
            removal,
        })
    }

    async fn preview(&self, request: &PageRequest) -> Result<Preview, Fault> {
        let accepted = self.send(request, String::new(), Mode::DryRun).await?;
        let name = &request.name;
        let group = &self.group;
        let Some(plan) = accepted.operation else {
            let message =
                format!("{name} is already in that state in group {group}; there is nothing to do");
            return Err(Fault::new(Code::NOTHING_TO_UNDO, message)
                .hint(format!("kctl plugin history {name}")));
        };

        let text = match self.verb {
            Verb::Remove => accepted
                .preview
                .as_ref()
                .map(preview::describe_removal)
                .unwrap_or_default(),
            Verb::Undo(_) => self.describe_undo(name, &plan),
        };
        let command = self.build_command(name, &plan);

        let mut warnings = accepted.warnings;
        if !accepted.note.is_empty() {
            warnings.push(accepted.note);
        }
        warnings.extend(self.more_nodes_warning(request, &plan));

        Ok(Preview {
            title: format!("{} {name} in group {group}", request.verb),
            // The confirmation is rejected if any of these has changed since the preview.
            terms: format!("{text} {} {}", plan.digest, command.target_options()),
            text,
            warnings,
            command: command.to_string(),
            back: link::plugin(name, group),
            plan: Some(plan),
            report: Default::default(),
            name_to_type: matches!(self.verb, Verb::Remove).then(|| name.clone()),
            needs_reason: false,
        })
    }

    async fn perform(&self, request: &PageRequest, reason: String) -> Result<String, Fault> {
        let started = self.send(request, reason, Mode::Commit).await?.operation;
        Ok(started.map_or_else(
            || link::plugin(&request.name, &self.group),
            |operation| link::operation(&operation.id),
        ))
    }
}
