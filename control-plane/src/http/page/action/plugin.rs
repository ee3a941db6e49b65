//! `/plugins/{name}/{verb}`: the same as `kctl plugin undo` and `kctl plugin remove`.

use kctl_shared::attention::{group_flag, names};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::operation::{OperationKind, StepKind};
use kctl_shared::plural;
use kctl_shared::preview;
use kctl_shared::proto::v1::{
    OperationAccepted, OperationView, RemoveRequest, RevisionView, Target, UndoRequest,
};

use super::{Action, Preview, no_such_verb, request_id};
use crate::http::page::plugin::Subject;
use crate::http::page::visit::answer;
use crate::http::page::{Visit, link};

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
    /// To this revision; 0: the one before the newest.
    Undo(u32),
    Remove,
}

impl PluginAction {
    async fn send(
        &self,
        visit: &Visit,
        reason: String,
        dry_run: bool,
    ) -> Result<OperationAccepted, Fault> {
        let request_id = request_id();
        let plugin = visit.name.clone();
        let group = self.group.clone();
        let target = Some(Target {
            all_nodes: self.nodes.is_empty(),
            nodes: self.nodes.clone(),
        });
        let mut client = visit.plugins();
        answer(match self.verb {
            Verb::Undo(to) => {
                client
                    .undo(UndoRequest {
                        force_config: false,
                        request_id,
                        plugin,
                        group,
                        to,
                        target,
                        policy: None,
                        reason,
                        dry_run,
                    })
                    .await
            }
            Verb::Remove => {
                let asked = RemoveRequest {
                    request_id,
                    plugin,
                    group,
                    target,
                    reason,
                    dry_run,
                    ..Default::default()
                };
                client.remove(asked).await
            }
        })
    }

    /// The warning that an undo brings a removed plugin to more nodes than its removal took it from.
    fn widening(&self, visit: &Visit, plan: &OperationView) -> Option<String> {
        let size = |operation: &OperationView| {
            operation
                .steps
                .iter()
                .map(|s| s.nodes.len() + s.forgotten as usize)
                .max()
        };
        let removal = visit
            .shared
            .state
            .reads
            .operation(&self.removal.as_ref()?.operation)?;
        let before = size(&removal)?;
        let now = size(plan)?;
        let command = format!(
            "kctl plugin undo {} --node NODE{}",
            visit.name,
            group_flag(&self.group)
        );
        let nodes = plural::count(now, "node");
        (now > before).then(|| format!("This installs it on {nodes}, but it was removed from {before}. To choose the nodes: {command}"))
    }

    fn flags(&self) -> String {
        let nodes: String = self
            .nodes
            .iter()
            .map(|node| format!(" --node {node}"))
            .collect();
        format!(
            "{}{}",
            if nodes.is_empty() {
                " --all-nodes"
            } else {
                &nodes
            },
            group_flag(&self.group)
        )
    }
}

impl Action for PluginAction {
    fn of(visit: &Visit) -> Result<Self, Fault> {
        let to = &visit.query.to;
        let verb = match visit.verb.as_str() {
            "remove" => Verb::Remove,
            "undo" if to.is_empty() => Verb::Undo(0),
            "undo" => Verb::Undo(to.parse().map_err(|_| {
                Fault::new(
                    Code::REVISION_NOT_FOUND,
                    format!("{to:?} is not the number of a revision"),
                )
            })?),
            _ => return Err(no_such_verb(visit)),
        };

        let subject = Subject::of(visit)?;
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

    async fn preview(&self, visit: &Visit) -> Result<Preview, Fault> {
        let accepted = self.send(visit, String::new(), true).await?;
        let name = &visit.name;
        let group = &self.group;
        let Some(plan) = accepted.operation else {
            let message =
                format!("{name} is already in that state in group {group}; there is nothing to do");
            return Err(Fault::new(Code::NOTHING_TO_UNDO, message)
                .hint(format!("kctl plugin history {name}")));
        };

        let (text, command, typed) = match (self.verb, &accepted.preview) {
            (Verb::Remove, removal) => (
                removal.as_ref().map(preview::plan).unwrap_or_default(),
                format!("kctl plugin remove {name}"),
                Some(name.clone()),
            ),
            (Verb::Undo(_), _) => {
                let nodes = if self.nodes.is_empty() {
                    "all nodes".into()
                } else {
                    names(&self.nodes)
                };
                let revision = match &self.removal {
                    Some(removal) if removal.revision == plan.undo_to => {
                        "as before its removal".into()
                    }
                    _ => format!("revision {}", plan.undo_to),
                };
                let restores = plan.steps_of(StepKind::Attach).next().is_some();
                let more = if restores {
                    " The configurations that its removal deleted are created again."
                } else {
                    ""
                };
                (
                    format!(
                        "{name} returns to {} ({revision}) on {nodes} of group {group}.{more}",
                        plan.version
                    ),
                    format!("kctl plugin undo {name} --to {}", plan.undo_to),
                    None,
                )
            }
        };
        let note = Some(accepted.note).filter(|note| !note.is_empty());
        Ok(Preview {
            title: format!("{} {name} in group {group}", visit.verb),
            terms: format!("{text} {} {}", plan.digest, self.flags()),
            text,
            warnings: accepted
                .warnings
                .into_iter()
                .chain(note)
                .chain(self.widening(visit, &plan))
                .collect(),
            command: command + &self.flags(),
            back: link::plugin(name, group),
            plan: Some(plan),
            typed,
            needs_reason: false,
        })
    }

    async fn perform(&self, visit: &Visit, reason: String) -> Result<String, Fault> {
        let started = self.send(visit, reason, false).await?.operation;
        Ok(started.map_or_else(
            || link::plugin(&visit.name, &self.group),
            |o| link::operation(&o.id),
        ))
    }
}
