//! Dry-runs and starts the steps of a change, with the code that serves a client's single requests.
//!
//! Each step is stored as the requests that it makes: installs, removals, undos of plugins, or
//! configurations. Three kinds of step undo earlier work: `Abort` ends the running operations of
//! the undone change, `Return` brings former releases back, and `Revert` takes configurations back.

use std::slice;
use std::sync::Arc;

use kctl_admission::change::steps::{has_plugin, list_freed_plugins};
use kctl_admission::change::{self, ChangePlan};
use kctl_admission::configs::step::validate_config_step;
use kctl_admission::request::derive_request_id;
use kctl_protocol::change::ChangeStepKind;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_rollout::changes::DueStep;
use kctl_state::state::CONTROL_PLANE;
use kctl_state::state::changes::{ChangeRecord, ChangeStep, progress};
use kctl_state::state::operation::RequestKey;
use kctl_storage::vault::Vault;
use prost::Message as _;

use crate::access::{Caller, Privilege};
use crate::api::LocalMember;
use crate::api::configs::ConfigApi;
use crate::api::intervention::abort_for_undo;
use crate::api::plugin::PluginApi;

pub struct StepRunner {
    pub member: Arc<LocalMember>,
    pub vault: Vault,
    pub plugins: PluginApi,
    pub configs: Arc<ConfigApi>,
}

/// Keeps the requests of one group from being decrypted as other data.
fn sealing_context(group: &GroupName) -> String {
    format!("{group}/steps")
}

impl StepRunner {
    /// Encrypts the requests of a change's steps, and stores them on a majority of members.
    pub(super) async fn store_requests(
        &self,
        group: &GroupName,
        steps: Vec<v1::ChangeStepRequest>,
    ) -> Result<Digest, Fault> {
        // The message only serves as a container for the steps.
        let requests = v1::StartChangeRequest {
            steps,
            ..Default::default()
        };
        self.vault
            .seal_and_store(&sealing_context(group), &requests.encode_to_vec())
            .await
    }

    async fn load_next_requests(
        &self,
        group: &GroupName,
        change: &ChangeRecord,
    ) -> Result<v1::ChangeStepRequest, Fault> {
        if !change.way_back().is_empty() {
            return self
                .member
                .view(|sources| change::request_way_back(sources, group, change));
        }
        let damaged = || {
            Fault::new(
                Code::ARTIFACT_STORE,
                format!("the steps of change {} are damaged", change.number),
            )
        };
        let digest = change.requests.ok_or_else(damaged)?;
        let bytes = self
            .vault
            .load_and_unseal(&sealing_context(group), &digest)
            .await?;
        let requests = v1::StartChangeRequest::decode(&bytes[..]).map_err(|_| damaged())?;
        requests
            .steps
            .into_iter()
            .nth(change.started)
            .ok_or_else(damaged)
    }

    /// Makes a dry run of each step, so that a change fails before its first step if that can be
    /// known. Returns what each step would do.
    pub(super) async fn try_steps(
        &self,
        plan: &ChangePlan,
    ) -> Result<Vec<v1::ChangeStepDetails>, Fault> {
        let ChangePlan { group, change, .. } = plan;
        // A rehearsal, or an operation that this change will abort, still locks these plugins. A
        // dry run would fail on the locks, so it leaves them out.
        let locked_plugins = self
            .member
            .with_state(|state| list_freed_plugins(state, plan));
        let mut steps = Vec::new();
        for (index, requests) in plan.requests.iter().enumerate() {
            if let Some(configs) = &requests.configs
                && change.steps[index].kind == ChangeStepKind::Configure
            {
                let earlier = &plan.requests[..index];
                self.member
                    .view(|sources| validate_config_step(sources, group, earlier, configs))?;
            }
            let mut requests = requests.clone();
            requests
                .undos
                .retain(|undo| !locked_plugins.contains(&undo.plugin));
            requests
                .removals
                .retain(|removal| !locked_plugins.contains(&removal.plugin));
            let dry_run = true;
            let options = requests.configs.take().unwrap_or_default();
            steps.push(v1::ChangeStepDetails {
                operations: self
                    .begin_operations(change.step_id(group, index), requests, dry_run)
                    .await?,
                configs: self
                    .configs
                    .preview_revert(group, change, index, &options)
                    .await?,
            });
        }
        Ok(steps)
    }

    /// Makes the requests of a step that the leader's plan has named. Idempotent.
    pub async fn make_requests(&self, due: &DueStep) -> Result<(), Fault> {
        self.member.confirm_leadership().await?;
        let Some(change) = self
            .member
            .with_state(|state| due.find_change(state).cloned())
        else {
            return Err(Fault::new(Code::SUPERSEDED, "the change has moved on"));
        };
        // The author's rights were checked when the change began.
        let caller = Caller {
            name: match change.way_back() {
                [] => change.author.clone(),
                _ => CONTROL_PLANE.into(),
            },
            privilege: Privilege::All,
        };
        caller.scope(self.start_step(&due.group, &change)).await
    }

    async fn start_step(&self, group: &GroupName, change: &ChangeRecord) -> Result<(), Fault> {
        let step = &change.steps[change.started];
        let mut requests = self.load_next_requests(group, change).await?;
        let options = requests.configs.take().unwrap_or_default();
        match step.kind {
            ChangeStepKind::Abort => self.abort_undone_change(group, change, step).await,
            ChangeStepKind::Revert => self.configs.write_revert(group, change, &options).await,
            // An agent has taken this step before it was recorded.
            ChangeStepKind::Repair => Ok(()),
            ChangeStepKind::Configure => {
                self.configs.write_config_step(group, change, options).await
            }
            ChangeStepKind::Install | ChangeStepKind::Remove | ChangeStepKind::Return => {
                // An abort or another command may have removed a plugin meanwhile.
                self.member.with_state(|state| {
                    requests
                        .removals
                        .retain(|removal| has_plugin(state, group, &removal.plugin));
                });
                let id = change.step_id(group, change.started);
                if step.takes_back.is_some() && !requests.removals.is_empty() {
                    let dry_run = true;
                    let previews = self
                        .begin_operations(id.clone(), requests.clone(), dry_run)
                        .await?;
                    let answers = Vec::from_iter(&previews);
                    self.ensure_spares_foreign_configs(group, slice::from_ref(step), &answers)
                        .await?;
                }
                let dry_run = false;
                self.begin_operations(id, requests, dry_run).await.map(drop)
            }
        }
    }

    /// See [`change::ensure_spares_foreign_configs`].
    pub(super) async fn ensure_spares_foreign_configs(
        &self,
        group: &GroupName,
        steps: &[ChangeStep],
        answers: &[&v1::OperationAccepted],
    ) -> Result<(), Fault> {
        let revisions = &self.configs.revisions;
        let newest = revisions.copy_newest(group);
        let set = revisions.load_current_set(group, newest.as_ref()).await?;
        self.member.view(|sources| {
            change::ensure_spares_foreign_configs(sources, group, steps, answers, &set)
        })
    }

    /// Starts the installs, removals or undos of a step, if it has any.
    async fn begin_operations(
        &self,
        request_id: String,
        requests: v1::ChangeStepRequest,
        dry_run: bool,
    ) -> Result<Vec<v1::OperationAccepted>, Fault> {
        let v1::ChangeStepRequest {
            installs,
            removals,
            undos,
            ..
        } = requests;
        // A step has only one kind of request.
        let mut answers = if let [install] = &installs[..] {
            let request = v1::InstallRequest {
                dry_run,
                ..install.clone()
            };
            vec![self.plugins.begin_install(&request).await?]
        } else if !installs.is_empty() {
            let request = v1::InstallBatchRequest {
                request_id,
                installs,
                dry_run,
                rehearse: false,
            };
            self.plugins.begin_installs(request).await?.operations
        } else if !removals.is_empty() {
            let request = v1::RemoveBatchRequest {
                request_id,
                removals,
                dry_run,
            };
            self.plugins.begin_removals(request).await?.operations
        } else {
            self.plugins.begin_undos(request_id, undos, dry_run).await?
        };
        // An answer has no operation if the cluster was in the requested state already.
        answers.retain(|answer| answer.operation.is_some());
        Ok(answers)
    }

    /// Aborts the running operations of the change that `undo` takes back.
    async fn abort_undone_change(
        &self,
        group: &GroupName,
        undo: &ChangeRecord,
        step: &ChangeStep,
    ) -> Result<(), Fault> {
        let operations: Vec<_> = self.member.with_state(|state| {
            state
                .groups
                .get(group)
                .into_iter()
                .flat_map(|record| progress::list_operations_to_abort(state, record, undo, step))
                // Past its last step, an operation can only end.
                .filter(|operation| operation.current_step().is_some())
                .map(|operation| operation.id.clone())
                .collect()
        });
        let reason = format!("change {} undoes it", undo.number);
        for operation in operations {
            let key = RequestKey {
                id: derive_request_id(&undo.request.id, group.as_str(), operation.as_str()),
                body: String::new(),
            };
            match abort_for_undo(&self.member, &operation, key, &reason).await {
                // The operation will succeed, and a later step takes it back.
                Err(fault)
                    if matches!(
                        fault.code,
                        Code::OPERATION_ENDED | Code::PAST_POINT_OF_NO_RETURN | Code::ATTACHING
                    ) => {}
                result => result?,
            }
        }
        Ok(())
    }
}
