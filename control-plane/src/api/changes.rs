//! The gRPC service for changes: the history of a group, an `apply` of several steps, and the undo
//! of a whole change.
//!
//! A request only dry-runs its [`steps`] and commits their plan. The leader's loop starts
//! them, so a change outlives both its client and the leader. A repeated command joins the running
//! change with the same intent, a hash of the state that it asks for.

mod breakdowns;
pub mod steps;

use std::sync::Arc;

use kctl_admission::change::steps::ensure_undo_has_work;
use kctl_admission::change::{self, ChangePlan};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::proto::v1;
use kctl_protocol::proto::v1::change_service_server::ChangeService;
use kctl_state::state::access::Role;
use kctl_state::state::changes::{self, ChangeStep};
use kctl_state::state::command::{Command, Event};
use kctl_state::state::rejections::unknown_group;
use kctl_storage::artifacts::Artifacts;
use kctl_views::ViewSources;
use kctl_views::accepted::started_response;
use tonic::{Request, Response, Status};

use super::LocalMember;
use super::configs::parse_allowed_group;
use super::configs::store::RevisionStore;
use super::plugin::follow_up::write_note;
use crate::access::{can_read_secrets, ensure_role};
use steps::StepRunner;

/// How often an undo is planned if the change that it takes back keeps moving on.
const MAX_ATTEMPTS: usize = 5;

pub struct ChangeApi {
    pub member: Arc<LocalMember>,
    pub revisions: RevisionStore,
    pub artifacts: Artifacts,
    pub steps: Arc<StepRunner>,
}

impl ChangeService for ChangeApi {
    async fn list(
        &self,
        request: Request<v1::ListChangesRequest>,
    ) -> Result<Response<v1::ListChangesResponse>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        let group = parse_allowed_group(&request.group)?;
        // The hash covers secret values, so a match would confirm a guess.
        if !request.intent.is_empty() {
            ensure_role(Role::Operator, "joining a change")?;
        }
        let changes = self
            .member
            .view(|sources| list_changes(sources, &group, &request))?;
        Ok(Response::new(v1::ListChangesResponse { changes }))
    }

    async fn get(
        &self,
        request: Request<v1::GetChangeRequest>,
    ) -> Result<Response<v1::ChangeDetails>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        let group = parse_allowed_group(&request.group)?;
        if request.brief {
            let change = self.view_change(&group, request.id)?;
            return Ok(Response::new(v1::ChangeDetails {
                change: Some(change),
                ..Default::default()
            }));
        }
        let mut details = self.describe_change(&group, request.id).await?;
        if !(request.with_variable_values && can_read_secrets()) {
            self.mask_steps(&group, &mut details.steps);
        }
        Ok(Response::new(details))
    }

    async fn start(
        &self,
        request: Request<v1::StartChangeRequest>,
    ) -> Result<Response<v1::ChangeDetails>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        parse_allowed_group(&request.group)?;
        self.member
            .ensure_may_begin(&request.group, &request.request_id)?;
        let dry_run = request.dry_run;
        let plan = change::plan(request)?;
        if let Some(intent) = &plan.change.intent {
            self.member.view(|sources| {
                change::ensure_valid_retry(sources, &plan.group, &plan.change.request, intent)
            })?;
        }
        Ok(Response::new(self.begin_change(plan, dry_run).await?))
    }

    async fn undo(
        &self,
        request: Request<v1::UndoChangeRequest>,
    ) -> Result<Response<v1::ChangeDetails>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        parse_allowed_group(&request.group)?;

        let mut attempts = 1;
        loop {
            let plan = self
                .member
                .view(|sources| change::plan_undo(sources, &request))?;
            if plan.change.steps.iter().any(ChangeStep::writes_configs) {
                self.member
                    .ensure_may_begin(&request.group, &request.request_id)?;
            }
            match self.begin_change(plan, request.dry_run).await {
                Err(fault) if fault.code == Code::SUPERSEDED && attempts < MAX_ATTEMPTS => {
                    attempts += 1
                }
                result => return Ok(Response::new(result?)),
            }
        }
    }
}

fn list_changes(
    sources: ViewSources<'_>,
    name: &GroupName,
    request: &v1::ListChangesRequest,
) -> Result<Vec<v1::ChangeView>, Fault> {
    let group = sources
        .state
        .groups
        .get(name)
        .ok_or_else(|| unknown_group(name))?;
    let with_intent =
        changes::find_running(sources.state, group, &request.intent).map(|change| change.number);
    let mut views = sources.changes(name, |change| {
        request.intent.is_empty() || with_intent == Some(change.number)
    });
    views.retain(|view| request.plugin.is_empty() || view.touches(&request.plugin));
    if request.limit > 0 {
        views.truncate(request.limit as usize);
    }
    Ok(views)
}

impl ChangeApi {
    /// Checks the plan, and commits it unless `dry_run`. A repeated request gets its earlier
    /// change.
    async fn begin_change(
        &self,
        plan: ChangePlan,
        dry_run: bool,
    ) -> Result<v1::ChangeDetails, Fault> {
        let group = plan.group.clone();
        let repeated = self
            .member
            .with_state(|state| changes::find_repeated(state, &group, &plan.change))?;
        if let Some(number) = repeated {
            let mut details = self.describe_change(&group, number).await?;
            self.mask_steps(&group, &mut details.steps);
            return Ok(details);
        }
        // An undo has no steps if it was planned while the same undo ran. That one was not found
        // above, so it has ended since, and `undo` plans again.
        if plan.change.steps.is_empty() {
            return Err(Fault::new(Code::SUPERSEDED, "the same undo has just ended"));
        }

        let mut steps = self.steps.try_steps(&plan).await?;
        self.mask_steps(&group, &mut steps);
        ensure_undo_has_work(&plan, &steps)?;
        // The undo removes a plugin, and the user has not agreed to delete the configurations that
        // other tools have made for it.
        if plan.spares_foreign_configs && !dry_run {
            let answers = Vec::from_iter(steps.iter().flat_map(|step| &step.operations));
            self.steps
                .ensure_spares_foreign_configs(&group, &plan.change.steps, &answers)
                .await?;
        }
        let mut details = self.member.view(|sources| v1::ChangeDetails {
            change: Some(sources.planned_change(&group, &plan.change)),
            steps,
            undone: plan
                .change
                .undoes
                .and_then(|undone| sources.change(&group, undone).ok()),
            warnings: plan.warnings.clone(),
        });
        if !dry_run {
            let number = self.commit_change(plan).await?;
            details.change = Some(self.member.view(|sources| sources.change(&group, number))?);
        }
        Ok(details)
    }

    /// Returns the number of the change.
    async fn commit_change(&self, plan: ChangePlan) -> Result<u32, Fault> {
        let ChangePlan {
            group,
            mut change,
            requests,
            undone_parts,
            ..
        } = plan;
        change.requests = Some(self.steps.store_requests(&group, requests).await?);
        let command = Command::StartChange {
            group,
            change: Box::new(change),
            undone_parts,
        };
        match self.member.propose(command).await?[..] {
            [Event::ChangeStarted { change, .. }] => Ok(change),
            _ => Err(Fault::new(Code::INTERNAL, "a change began without an id")),
        }
    }

    /// Masks the values that may be secret although no schema or user has marked them.
    fn mask_steps(&self, group: &GroupName, steps: &mut [v1::ChangeStepDetails]) {
        for step in steps {
            self.revisions.mask_unmarked(group, &mut step.configs);
        }
    }

    fn view_change(&self, group: &GroupName, number: u32) -> Result<v1::ChangeView, Fault> {
        self.member.view(|sources| sources.change(group, number))
    }

    async fn describe_change(
        &self,
        group: &GroupName,
        number: u32,
    ) -> Result<v1::ChangeDetails, Fault> {
        let change = self.view_change(group, number)?;
        let mut steps = Vec::new();
        for step in &change.steps {
            let mut operations = Vec::new();
            let mut configs = self.revisions.load_edits(group, step.revision).await?;
            for release in &step.releases {
                let id = OperationId::new(&release.operation);
                let operation = self
                    .member
                    .with_state(|state| state.operation(&id).cloned())?;
                let note = write_note(&self.member, &self.artifacts, &operation).await;
                operations.push(
                    self.member
                        .view(|sources| started_response(sources, &id, note))?,
                );
                configs.extend(self.revisions.list_edits_of_operation(&operation).await?);
            }
            steps.push(v1::ChangeStepDetails {
                operations,
                configs,
            });
        }
        Ok(v1::ChangeDetails {
            change: Some(change),
            steps,
            ..Default::default()
        })
    }
}
