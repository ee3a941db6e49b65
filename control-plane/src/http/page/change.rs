//! `/history/{id}?group=G`: the page of one change, with its steps, progress, results and
//! problems. It has the timeline of one operation, which `?plugin=` chooses.
//!
//! The change comes from this member's state, so the page works without a leader. The values of
//! configurations come from the leader, which masks the secret ones.

use std::borrow::Cow;

use askama::Template;
use kctl_admission::request::parse_group;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1::{
    ChangeDetails, ChangeView, ErrorView, GetChangeRequest, OperationView,
};
use kctl_protocol::proto::v1::{ConfigHistoryRequest, ConfigHistoryResponse, ConfigRevisionView};
use kctl_protocol::rehearsal_text::list_upgrade_findings;
use kctl_protocol::report::change::{Achievement, is_blamed};
use kctl_protocol::report::{Report, ReportDetail, merge_lines};
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_state::state::changes;

use super::PageRequest;
use super::advice::Advice;
use super::attention::Attention;
use super::badge::StateBadge;
use super::badge::Tone;
use super::change_steps::ChangeSteps;
use super::chart::Chart;
use super::code::CodeLink;
use super::evidence::AnswerChart;
use super::frame::{Content, Page};
use super::history::{change_title, outcome_badge, undo_button};
use super::link::{self, Buttons};
use super::moment::Moment;
use super::operation::OperationCard;
use super::report::ReportCard;
use super::request::{Cached, matches_filter};
use super::timeline::OperationDetails;
use crate::http::lookup;

/// Most problems, and most running operations, that get a card.
const MAX_CARDS: usize = 5;

/// The change that a request names.
#[derive(Debug)]
pub(super) struct ChangeId {
    pub group: GroupName,
    pub number: u32,
}

impl ChangeId {
    pub fn from_request(request: &PageRequest) -> Result<Self, Fault> {
        let group = parse_group(&request.query.group)?;
        match request.name.parse::<u32>() {
            // To the API, 0 means the newest change. An address must keep its meaning.
            Ok(number) if number > 0 => Ok(Self { group, number }),
            _ => {
                let message = format!("{:?} is not the id of a change", request.name);
                Err(Fault::new(Code::REVISION_NOT_FOUND, message)
                    .hint(SuggestedCommand::new("history").group(&group)))
            }
        }
    }

    pub fn address(&self) -> String {
        link::change(self.group.as_str(), self.number)
    }

    /// The change's operation on `plugin`. If that is empty, it prefers a running operation, and
    /// then the operation that made the change fail.
    pub fn find_operation<'a>(
        &self,
        request: &'a PageRequest,
        plugin: &str,
    ) -> Option<Cow<'a, OperationView>> {
        let outlines = request.operation_outlines();
        let operation = request
            .running_operations()
            .chain(&outlines)
            .filter(|view| view.group == self.group.as_str() && view.change == self.number)
            .filter(|view| view.plugins.iter().any(|name| matches_filter(plugin, name)))
            // `false` sorts first.
            .min_by_key(|view| (view.has_ended(), !has_own_error(view)))?;
        lookup::operation(&request.shared.state, &request.view, &operation.id).ok()
    }
}

/// Whether the operation has failed, and not only rolled back with another one of its batch.
fn has_own_error(operation: &OperationView) -> bool {
    let error = operation.error.as_ref();
    error.is_some_and(|error| error.code != Code::BATCH_WENT_BACK)
}

/// The cache that a live page keeps between renderings.
#[derive(Default)]
pub(super) struct Change {
    /// The leader's answers. They are fetched again if they are old, or the change has moved on.
    details: Cached<Option<ChangeView>, ChangeDetails>,
    revisions: Cached<ChangeView, ConfigHistoryResponse>,
}

#[derive(Template)]
#[template(path = "change.html")]
struct ChangePage<'a> {
    change: &'a ChangeView,
    badge: StateBadge<'a>,
    buttons: Buttons,
    problems: Attention<'a>,
    /// The change's error, unless a card shows it.
    error: Option<&'a ErrorView>,
    cards: Vec<OperationCard<'a>>,
    /// The findings and the result, as the command line prints them.
    report: ReportCard,
    /// The responses that clients got on the routes of the change.
    charts: Vec<AnswerChart>,
    /// Uncaught Lua errors, which may begin after kctl has stopped watching the traffic.
    error_charts: Vec<Chart<'a>>,
    steps: ChangeSteps,
    /// Address of its audit records.
    audit: String,
    progress: Option<OperationDetails<'a>>,
    /// Why the values of its configurations are not shown.
    values_fault: Option<&'a Fault>,
    command: Advice,
}

impl Page for Change {
    async fn render(&mut self, request: &PageRequest) -> Result<Content, Fault> {
        let id = ChangeId::from_request(request)?;
        let operation = id.find_operation(request, request.query.plugin.trim());
        let ChangeId { group, number } = id;
        request.viewer.ensure_may_read(group.as_str())?;
        let local_changes = request.reads().changes(group.as_str());
        let local = local_changes.into_iter().find(|change| change.id == number);

        let mut client = request.change_client();
        let call = client.get(GetChangeRequest {
            group: group.to_string(),
            id: number,
            brief: false,
            with_variable_values: false,
        });
        let details = self.details.get(local.clone(), call).await;
        // A follower may not have a change that has just begun, so fall back to the leader's copy.
        let change = local
            .or_else(|| details.as_ref().ok()?.change.clone())
            .ok_or_else(|| changes::not_found(&group, number))?;

        let mut revisions = Vec::new();
        if details.is_ok() && has_configs(&change) {
            let mut client = request.config_client();
            let call = client.history(ConfigHistoryRequest {
                group: group.to_string(),
            });
            let history = self.revisions.get(change.clone(), call).await;
            let all = history.iter().flat_map(|history| &history.revisions);
            revisions.extend(
                all.filter(|view| change.steps.iter().any(|step| step.revision == view.number))
                    .cloned(),
            );
        }
        let page = ChangePage::new(&change, details, revisions, operation.as_deref(), request);
        let title = format!(
            "{} {}, {}",
            page.badge.symbol,
            change_title(&change),
            page.badge.text
        );
        Ok(Content::new(title, &page))
    }
}

impl<'a> ChangePage<'a> {
    fn new(
        change: &'a ChangeView,
        details: &'a Result<ChangeDetails, Fault>,
        revisions: Vec<ConfigRevisionView>,
        operation: Option<&'a OperationView>,
        request: &'a PageRequest,
    ) -> Self {
        let problems = request
            .view
            .attention
            .iter()
            .filter(|problem| is_blamed(change, problem));
        let step_details = details
            .as_ref()
            .map_or(&[][..], |details| details.steps.as_slice());

        let command = SuggestedCommand::new("history")
            .arg(change.id)
            .group(&change.group);
        let operations = step_details
            .iter()
            .flat_map(|step| &step.operations)
            .flat_map(|answer| &answer.operation);
        // What the change has done so far.
        let done = Achievement {
            operations: operations.clone().cloned().collect(),
            revisions,
            configs: step_details
                .iter()
                .flat_map(|step| step.configs.clone())
                .collect(),
            ..Achievement::default()
        };
        let badge = outcome_badge(change, request);
        let mut on_cards: Vec<_> = request
            .running_operations()
            .filter(|view| view.group == change.group && view.change == change.id)
            .take(MAX_CARDS)
            .collect();
        on_cards.extend(operation.filter(|shown| on_cards.iter().all(|view| view.id != shown.id)));
        let code_on_card = operation.and_then(|view| Some(&view.error.as_ref()?.code));
        let number = change.id.to_string();
        Self {
            // A ✔ would contradict a problem that blames the change.
            report: ReportCard(report_result(&done, badge.tone == Tone::Good)),
            charts: draw_charts(&done),
            error_charts: operations
                .take(MAX_CARDS)
                .filter_map(|operation| Chart::new(operation, request))
                .collect(),
            change,
            badge,
            buttons: undo_button(change, request),
            problems: Attention::new(problems.take(MAX_CARDS), request),
            error: change
                .error
                .as_ref()
                .filter(|error| Some(&error.code) != code_on_card),
            cards: on_cards
                .into_iter()
                .map(|operation| OperationCard::new(operation, request))
                .collect(),
            steps: ChangeSteps::new(change, step_details, request),
            audit: link::with_query("/audit", &[("group", &change.group), ("change", &number)]),
            progress: operation.map(|operation| OperationDetails::new(operation, request)),
            values_fault: if has_configs(change) {
                details.as_ref().err()
            } else {
                None
            },
            command: Advice::new(&command.to_string()),
        }
    }
}

/// Whether a step has written configurations. One that has not has the revision 0.
fn has_configs(change: &ChangeView) -> bool {
    change.steps.iter().any(|step| step.revision > 0)
}

/// The findings of the rehearsals, and for a change that has succeeded its result.
fn report_result(done: &Achievement, has_succeeded: bool) -> Report {
    let findings = done.operations.iter().flat_map(|view| {
        let own = view
            .rehearsal
            .iter()
            .flat_map(|rehearsal| list_upgrade_findings(rehearsal, ReportDetail::Brief));
        own.map(|line| (line, view.plugins.join(" ")))
    });
    let mut report = Report::from(merge_lines(findings, done.operations.len()));
    let has_done_anything = !done.operations.is_empty() || !done.revisions.is_empty();
    if has_done_anything && has_succeeded {
        let result = done.to_report(ReportDetail::Brief);
        report.lines.extend(result.lines);
        report.results = result.results;
    }
    report
}

fn draw_charts(done: &Achievement) -> Vec<AnswerChart> {
    let of_operations = done.operations.iter().map(|view| {
        let name = format!("routes of {}", view.plugins.join(" "));
        (name, &view.traffic_notes)
    });
    let of_revisions = done
        .revisions
        .iter()
        .map(|view| ("configured routes".to_owned(), &view.traffic_notes));
    of_operations
        .chain(of_revisions)
        .filter_map(|(name, notes)| {
            AnswerChart::new(format!("Answers on the {name}"), notes.as_ref()?)
        })
        .take(MAX_CARDS)
        .collect()
}
