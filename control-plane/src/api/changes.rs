//! The gRPC service for changes: the history of a group, an `apply` of several steps, and the undo
//! of a whole change.
//!
//! A request only tries its [`steps`] and commits their plan. The leader's [`driver`] starts them,
//! so a change outlives both its client and the leader.

mod driver;
mod steps;

use kctl_admission::change::steps::ensure_undo_has_work;
use kctl_admission::change::{self, ChangePlan};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::level::Level;
use kctl_protocol::name::GroupName;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::proto::v1;
use kctl_protocol::proto::v1::change_service_server::ChangeService;
use kctl_state::state::access::Role;
use kctl_state::state::changes;
use kctl_state::state::command::{Command, Event};
use kctl_state::state::rejections::unknown_group;
use kctl_views::ViewSources;
use kctl_views::accepted::started_response;
use tonic::{Request, Response, Status};

pub use self::driver::StepObstacles;
use super::Api;
use super::configs::parse_allowed_group;
use crate::access::{can_read_secrets, ensure_role};

/// How often an undo is planned if the change that it takes back keeps moving on.
const MAX_ATTEMPTS: usize = 5;

impl ChangeService for Api {
    async fn list(
        &self,
        request: Request<v1::ListChangesRequest>,
    ) -> Result<Response<v1::ListChangesResponse>, Status> {
        let request = self.accept_as_leader(request).await?;
        let group = parse_allowed_group(&request.group)?;
        // An intent covers secret values, so a match would confirm a guess.
        if !request.intent.is_empty() {
            ensure_role(Role::Operator, "joining a change")?;
        }
        let changes = self
            .publisher
            .view(|sources| list_changes(sources, &group, &request))?;
        Ok(Response::new(v1::ListChangesResponse { changes }))
    }

    async fn get(
        &self,
        request: Request<v1::GetChangeRequest>,
    ) -> Result<Response<v1::ChangeDetails>, Status> {
        let request = self.accept_as_leader(request).await?;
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
        let request = self.accept_as_leader(request).await?;
        parse_allowed_group(&request.group)?;
        self.levels.require(Level::SIX).await?;
        let dry_run = request.dry_run;
        let plan = change::plan(request)?;
        if let Some(intent) = &plan.change.intent {
            self.publisher.view(|sources| {
                change::ensure_valid_retry(sources, &plan.group, &plan.change.request, intent)
            })?;
        }
        Ok(Response::new(self.begin_change(plan, dry_run).await?))
    }

    async fn undo(
        &self,
        request: Request<v1::UndoChangeRequest>,
    ) -> Result<Response<v1::ChangeDetails>, Status> {
        let request = self.accept_as_leader(request).await?;
        parse_allowed_group(&request.group)?;
        let level = if request.overwrite {
            Level::SEVEN
        } else {
            Level::SIX
        };
        self.levels.require(level).await?;

        let mut attempts = 1;
        loop {
            let plan = self
                .publisher
                .view(|sources| change::plan_undo(sources, &request))?;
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
    let joined =
        changes::find_running(sources.state, group, &request.intent).map(|change| change.number);
    let mut views = sources.changes(name, |change| {
        request.intent.is_empty() || joined == Some(change.number)
    });
    views.retain(|view| request.plugin.is_empty() || view.touches(&request.plugin));
    if request.limit > 0 {
        views.truncate(request.limit as usize);
    }
    Ok(views)
}

impl Api {
    async fn begin_change(
        &self,
        plan: ChangePlan,
        dry_run: bool,
    ) -> Result<v1::ChangeDetails, Fault> {
        let group = plan.group.clone();
        let repeated = self
            .consensus
            .with_state(|state| changes::find_repeated(state, &group, &plan.change))?;
        if let Some(number) = repeated {
            let mut details = self.describe_change(&group, number).await?;
            self.mask_steps(&group, &mut details.steps);
            return Ok(details);
        }
        if plan.change.steps.is_empty() {
            return Err(Fault::new(Code::SUPERSEDED, "the same undo has just ended"));
        }

        let mut steps = self.try_steps(&plan).await?;
        self.mask_steps(&group, &mut steps);
        ensure_undo_has_work(&plan, &steps)?;
        if plan.spares_foreign_configs && !dry_run {
            let newest = self.copy_newest(&group);
            let set = self.load_current_set(&group, newest.as_ref()).await?;
            self.publisher.view(|sources| {
                change::ensure_spares_foreign_configs(sources, &plan, &steps, &set)
            })?;
        }
        let mut details = self.publisher.view(|sources| v1::ChangeDetails {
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
            details.change = Some(
                self.publisher
                    .view(|sources| sources.change(&group, number))?,
            );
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
        change.requests = Some(self.store_requests(&group, requests).await?);
        let command = Command::StartChange {
            group,
            change: Box::new(change),
            undone_parts,
        };
        match self.propose(command).await?[..] {
            [Event::ChangeStarted { change, .. }] => Ok(change),
            _ => Err(Fault::new(Code::INTERNAL, "a change began without an id")),
        }
    }

    fn mask_steps(&self, group: &GroupName, steps: &mut [v1::ChangeStepDetails]) {
        for step in steps {
            self.mask_unmarked(group, &mut step.configs);
        }
    }

    fn view_change(&self, group: &GroupName, number: u32) -> Result<v1::ChangeView, Fault> {
        let obstacle = self.step_obstacles.find(group, number);
        Ok(v1::ChangeView {
            obstacle: obstacle.map(|fault| kctl_views::error(&fault.into())),
            ..self
                .publisher
                .view(|sources| sources.change(group, number))?
        })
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
            let mut configs = self.load_edits(group, step.revision).await?;
            for release in &step.releases {
                let id = OperationId::new(&release.operation);
                let operation = self
                    .consensus
                    .with_state(|state| state.operation(&id).cloned())?;
                let note = self.follow_up_note(&operation).await;
                operations.push(
                    self.publisher
                        .view(|sources| started_response(sources, &id, note))?,
                );
                configs.extend(self.list_edits_of_operation(&operation).await?);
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
