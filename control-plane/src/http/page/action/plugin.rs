//! The dashboard's button that removes a plugin, at `/plugins/{name}/remove`.
//!
//! It makes the same gRPC call as `kctl plugin remove`: first as a dry run for the preview, and
//! again after the person has confirmed.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::preview;
use kctl_protocol::proto::v1::{OperationAccepted, RemoveRequest, Target};
use kctl_protocol::suggestion::SuggestedCommand;

use super::{Action, Mode, Preview, no_such_verb, request_id};
use crate::http::page::plugin::PluginInGroup;
use crate::http::page::request::into_message;
use crate::http::page::{PageRequest, link};

#[derive(Debug)]
pub(in crate::http::page) struct PluginRemoval {
    group: String,
    /// The nodes that the plugin was installed on by name; empty: all nodes of the group.
    nodes: Vec<String>,
}

impl PluginRemoval {
    async fn send(
        &self,
        request: &PageRequest,
        reason: String,
        mode: Mode,
    ) -> Result<OperationAccepted, Fault> {
        let message = RemoveRequest {
            request_id: request_id(),
            plugin: request.name.clone(),
            group: self.group.clone(),
            target: Some(Target {
                all_nodes: self.nodes.is_empty(),
                nodes: self.nodes.clone(),
            }),
            reason,
            dry_run: mode == Mode::DryRun,
            ..Default::default()
        };
        into_message(request.plugin_client().remove(message).await)
    }

    /// The command that makes the same change in a terminal.
    fn build_command(&self, name: &str) -> SuggestedCommand {
        let mut command = SuggestedCommand::new("plugin remove").arg(name);
        if self.nodes.is_empty() {
            command = command.all_nodes();
        }
        for node in &self.nodes {
            command = command.node(node);
        }
        command.group(&self.group)
    }
}

impl Action for PluginRemoval {
    fn from_request(request: &PageRequest) -> Result<Self, Fault> {
        if request.verb != "remove" {
            return Err(no_such_verb(request));
        }
        let subject = PluginInGroup::from_request(request)?;
        let nodes = subject.installed.map(|plugin| plugin.target_nodes.clone());
        Ok(Self {
            group: subject.group,
            nodes: nodes.unwrap_or_default(),
        })
    }

    async fn preview(&self, request: &PageRequest) -> Result<Preview, Fault> {
        let accepted = self.send(request, String::new(), Mode::DryRun).await?;
        let name = &request.name;
        let group = &self.group;
        let Some(plan) = accepted.operation else {
            let message = format!("{name} is not installed in group {group}");
            return Err(Fault::new(Code::PLUGIN_NOT_INSTALLED, message).hint("kctl plugin list"));
        };

        let text = accepted
            .preview
            .as_ref()
            .map(preview::describe_removal)
            .unwrap_or_default();
        let command = self.build_command(name);
        let mut warnings = accepted.warnings;
        if !accepted.note.is_empty() {
            warnings.push(accepted.note);
        }

        Ok(Preview {
            title: format!("remove {name} in group {group}"),
            // The confirmation is rejected if any of these has changed since the preview.
            terms: format!("{text} {} {}", plan.digest, command.target_options()),
            text,
            warnings,
            command: command.to_string(),
            back: link::plugin(name, group),
            plan: Some(plan),
            name_to_type: Some(name.clone()),
            ..Preview::default()
        })
    }

    async fn perform(&self, request: &PageRequest, reason: String) -> Result<String, Fault> {
        let started = self.send(request, reason, Mode::Commit).await?.operation;
        Ok(started.map_or_else(
            || link::plugin(&request.name, &self.group),
            |operation| link::operation(&operation),
        ))
    }
}
