//! Plays the API and the leader's driver of changes in a [`World`]. Contains no tests.
//!
//! The model agents write no configurations, so this file also reports revisions as written.

use std::collections::BTreeMap;

use kctl_admission::Decision;
use kctl_admission::change::{self, ChangePlan};
use kctl_admission::request::derive_request_id;
use kctl_protocol::change::ChangeStepKind;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1;
use kctl_protocol::spec::Failure;
use kctl_state::state::Command;
use kctl_state::state::changes::progress::{self, Due};
use kctl_state::state::configs::{ConfigRevision, Edit, Edits, PluginEdits};
use kctl_state::state::model::Group;

use crate::admission::{PLUGIN, digest_of, empty_release};
use crate::configs::revision;
use crate::world::{World, group, node};

pub fn config_step() -> v1::ChangeStepRequest {
    v1::ChangeStepRequest {
        configs: Some(v1::ConfigStepRequest::default()),
        ..Default::default()
    }
}

impl World {
    pub fn stored_group(&self) -> &Group {
        &self.state.groups[&group()]
    }

    pub fn change_view(&self, number: u32) -> v1::ChangeView {
        self.sources().change(&group(), number).unwrap()
    }

    /// The next revision, which updates the field `origins` of `cors`.
    pub fn next_revision(&self) -> ConfigRevision {
        let newest = self.stored_group().configs.newest();
        let number = newest.map_or(0, |newest| newest.number) + 1;
        let edit = Edit {
            fields: Default::default(),
            routes: Default::default(),
            scope: "global".into(),
            what: "origins".into(),
        };
        let of_cors = PluginEdits {
            first: vec![edit],
            more: 0,
        };
        let edits = Edits {
            by_plugin: BTreeMap::from([("cors".to_owned(), of_cors)]),
            values: digest_of(&format!("edits {number}")),
            variable_fields: BTreeMap::new(),
            only_adopts: false,
            is_repair: false,
            kept: Vec::new(),
            completes: Default::default(),
            meets_drift: Default::default(),
            has_former_edits: false,
            lists_deleted: false,
        };
        ConfigRevision {
            edits: Some(edits),
            ..revision(number)
        }
    }

    pub fn propose_revision(&mut self, revision: ConfigRevision) -> Result<(), String> {
        self.now = self.now.plus_ms(1);
        self.try_propose(Command::SetConfigs {
            group: group(),
            revision: Box::new(revision),
        })
    }

    pub fn write_revision(&mut self, revision: ConfigRevision) {
        self.propose_revision(revision).unwrap();
        self.conclude_revision(BTreeMap::new());
    }

    pub fn conclude_revision(&mut self, refused: BTreeMap<String, Failure>) {
        if self.stored_group().configs.applier.is_none() {
            let command = Command::AssignConfigApplier {
                group: group(),
                node: node(0),
                replaces: None,
            };
            self.try_propose(command).unwrap();
        }
        let (_, answer) = self.stored_group().configs.applier.clone().unwrap();
        let command = Command::ConcludeConfigs {
            group: group(),
            answer,
            refused,
            except: Default::default(),
        };
        self.try_propose(command).unwrap();
    }

    /// Uploads the release, and returns the step that installs it.
    pub fn upload_for_step(&mut self, version: &str) -> v1::ChangeStepRequest {
        let release = empty_release(
            PLUGIN.parse().unwrap(),
            version,
            digest_of(version),
            self.now,
        );
        self.try_propose(Command::RegisterRelease { release })
            .unwrap();
        v1::ChangeStepRequest {
            installs: vec![self.request().install(version)],
            ..Default::default()
        }
    }

    fn next_change_id(&self) -> String {
        derive_request_id("change", "", &self.state.audit.count.to_string())
    }

    pub fn plan_apply(&self, steps: Vec<v1::ChangeStepRequest>) -> ChangePlan {
        let request = v1::StartChangeRequest {
            request_id: self.next_change_id(),
            intent: "intent".into(),
            steps,
            ..Default::default()
        };
        change::plan(request).unwrap()
    }

    pub fn plan_undo_of(&self, id: u32, plugins: &[&str]) -> Result<ChangePlan, Fault> {
        let request = v1::UndoChangeRequest {
            request_id: self.next_change_id(),
            id,
            plugins: plugins.iter().map(ToString::to_string).collect(),
            ..Default::default()
        };
        change::plan_undo(self.sources(), &request)
    }

    pub fn propose_change(&mut self, plan: &ChangePlan) -> Result<(), String> {
        let mut change = Box::new(plan.change.clone());
        change.requests = Some(requests_file());
        self.try_propose(Command::StartChange {
            group: group(),
            change,
            undone_parts: plan.undone_parts,
        })
    }

    pub fn find_due(&self, number: u32) -> Option<Due> {
        let group = self.stored_group();
        progress::find_due(&self.state, group, group.change(number).unwrap())
    }

    pub fn advance_change(
        &mut self,
        change: u32,
        step: usize,
        failure: Option<Fault>,
    ) -> Result<(), String> {
        self.try_propose(Command::AdvanceChange {
            group: group(),
            change,
            step,
            failure,
        })
    }

    pub fn revision_of_step(&self, plan: &ChangePlan, step: usize) -> ConfigRevision {
        let mut revision = self.next_revision();
        revision.request.id = change::step_id(&group(), &plan.change, step);
        revision.reverts = plan.change.steps[step].reverts;
        revision
    }

    /// Makes the step's request, but does not record its start.
    pub fn request_step(&mut self, plan: &ChangePlan, step: usize) {
        let mut requests = plan.requests[step].clone();
        let decision = match plan.change.steps[step].kind {
            ChangeStepKind::Install => {
                kctl_admission::install(self.sources(), &requests.installs[0])
            }
            ChangeStepKind::Remove => kctl_admission::remove(self.sources(), &requests.removals[0]),
            ChangeStepKind::Return => {
                // These nodes have no traffic to watch.
                requests.undos[0].policy = self.request().undo().policy;
                kctl_admission::undo(self.sources(), &requests.undos[0])
            }
            ChangeStepKind::Configure | ChangeStepKind::Revert => {
                return self.write_revision(self.revision_of_step(plan, step));
            }
            ChangeStepKind::Abort => return self.abort().unwrap(),
            ChangeStepKind::Repair => unreachable!("a repair has no request"),
        };
        if !matches!(decision, Ok(Decision::Known(_) | Decision::Satisfied)) {
            self.start_operation(decision);
        }
    }

    /// Starts the change, and runs it until it has ended. Injected faults stay.
    pub fn run_change(&mut self, plan: &ChangePlan) {
        self.propose_change(plan).unwrap();
        let number = self.stored_group().changes.last().unwrap().number;
        for step in 0..plan.requests.len() {
            if let Due::Stop(failure) = self.find_due(number).unwrap() {
                return self.advance_change(number, step, Some(failure)).unwrap();
            }
            self.request_step(plan, step);
            self.advance_change(number, step, None).unwrap();
            self.finish_despite_faults();
        }
    }
}

/// The sealed file with the requests of any change.
pub fn requests_file() -> Digest {
    digest_of("requests")
}
