//! The dashboard's buttons of a change, at `/history/{id}/{verb}`. `undo` makes the same gRPC call
//! as `kctl undo`. The others are an [`Intervention`].

use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{ChangeDetails, SuggestedUndo, UndoChangeRequest};
use kctl_protocol::report::ReportLine;
use kctl_protocol::report::plan::{describe_step, title_undo};

use super::operation::Intervention;
use super::{Action, Mode, Preview, no_such_verb, request_id};
use crate::http::page::change::ChangeId;
use crate::http::page::frame::clip;
use crate::http::page::report::ReportCard;
use crate::http::page::request::into_message;
use crate::http::page::{PageRequest, link};

#[derive(Debug)]
pub(in crate::http::page) struct ChangeAction {
    verb: Verb,
    change: ChangeId,
    /// The plugins whose part an undo takes back; empty: all.
    plugins: Vec<String>,
}

#[derive(Clone, Copy, Debug)]
enum Verb {
    Undo,
    Intervene(Intervention),
}

impl ChangeAction {
    async fn send_undo(
        &self,
        request: &PageRequest,
        reason: String,
        mode: Mode,
    ) -> Result<ChangeDetails, Fault> {
        let message = UndoChangeRequest {
            request_id: request_id(),
            group: self.change.group.to_string(),
            id: self.change.number,
            plugins: self.plugins.clone(),
            reason,
            dry_run: mode == Mode::DryRun,
            ..Default::default()
        };
        into_message(request.change_client().undo(message).await)
    }

    async fn preview_undo(&self, request: &PageRequest) -> Result<Preview, Fault> {
        let details = self.send_undo(request, String::new(), Mode::DryRun).await?;
        let ChangeId { group, number } = &self.change;
        let undo = SuggestedUndo {
            group: group.to_string(),
            id: *number,
            plugins: self.plugins.clone(),
            overwrite: false,
        };
        Ok(Preview {
            title: format!("undo change {number} in group {group}"),
            text: self.describe_undo(&details),
            report: ReportCard(list_lines(&details).into()),
            warnings: list_warnings(&details),
            command: undo.to_command().to_string(),
            back: self.change.address(),
            terms: list_terms(&details).join("\n"),
            ..Preview::default()
        })
    }

    fn describe_undo(&self, details: &ChangeDetails) -> String {
        let title = details
            .change
            .as_ref()
            .zip(details.undone.as_ref())
            .map(|(undo, undone)| title_undo(undo, undone));
        let part = match &self.plugins[..] {
            [] => String::new(),
            plugins => format!(
                " It takes back only what the change did to {}.",
                plugins.join(", ")
            ),
        };
        format!(
            "{}.{part} Later changes stay.",
            clip(&title.unwrap_or_default())
        )
    }
}

/// The warnings of the undo and of its operations, each once.
fn list_warnings(details: &ChangeDetails) -> Vec<String> {
    let mut warnings = details.warnings.clone();
    let operations = details.steps.iter().flat_map(|step| &step.operations);
    for warning in operations.flat_map(|accepted| &accepted.warnings) {
        if !warnings.contains(warning) {
            warnings.push(warning.clone());
        }
    }
    warnings
}

fn list_lines(details: &ChangeDetails) -> Vec<ReportLine> {
    let steps = details.change.iter().flat_map(|change| &change.steps);
    steps
        .zip(&details.steps)
        .flat_map(|(step, details)| describe_step(step, details))
        .collect()
}

/// The facts that must be the same at preview and confirmation: the steps with their values, and
/// each release with its number of nodes.
fn list_terms(details: &ChangeDetails) -> Vec<String> {
    let plans = details
        .steps
        .iter()
        .flat_map(|step| &step.operations)
        .flat_map(|accepted| &accepted.operation);
    let mut terms = Vec::from_iter(list_lines(details).iter().map(ReportLine::to_string));
    for plan in plans {
        let nodes = plan.steps.iter().map(|step| step.nodes.len()).max();
        terms.push(format!("{} {nodes:?}", plan.digest));
    }
    terms
}

impl Action for ChangeAction {
    fn from_request(request: &PageRequest) -> Result<Self, Fault> {
        let verb = match request.verb.as_str() {
            "undo" => Verb::Undo,
            verb => {
                Verb::Intervene(Intervention::parse(verb).ok_or_else(|| no_such_verb(request))?)
            }
        };
        Ok(Self {
            verb,
            change: ChangeId::from_request(request)?,
            plugins: request
                .query
                .plugin
                .split_terminator(',')
                .map(str::to_owned)
                .collect(),
        })
    }

    async fn preview(&self, request: &PageRequest) -> Result<Preview, Fault> {
        match self.verb {
            Verb::Undo => self.preview_undo(request).await,
            Verb::Intervene(verb) => verb.preview(request, &self.change).await,
        }
    }

    async fn perform(&self, request: &PageRequest, reason: String) -> Result<String, Fault> {
        match self.verb {
            Verb::Undo => {
                let started = self.send_undo(request, reason, Mode::Commit).await?.change;
                Ok(started.map_or_else(
                    || self.change.address(),
                    |undo| link::change(&undo.group, undo.id),
                ))
            }
            Verb::Intervene(verb) => {
                verb.send(request, &self.change, reason, Mode::Commit)
                    .await?;
                Ok(self.change.address())
            }
        }
    }
}
