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
use kctl_state::state::configs::{ConfigRevision, EditSummary, PluginEdits, RevisionEdits};
use kctl_state::state::model::{ClusterState, Group};

use crate::admission::{PLUGIN, digest_of, empty_release};
use crate::configs::revision;
use crate::people::abort;
use crate::world::{World, group, node};

pub fn config_step() -> v1::ChangeStepRequest {
    v1::ChangeStepRequest {
        configs: Some(v1::ConfigStepRequest::default()),
        ..Default::default()
    }
}

/// Empties the group's list of changes, as if they were too old to keep.
pub fn forget_changes(state: &mut ClusterState) {
    state.groups.get_mut(&group()).unwrap().changes.clear();
}

pub fn stored_group(world: &World) -> &Group {
    &world.state.groups[&group()]
}

pub fn change_view(world: &World, number: u32) -> v1::ChangeView {
    world.sources().change(&group(), number).unwrap()
}

/// The next revision, which updates the field `origins` of `cors`.
pub fn next_revision(world: &World) -> ConfigRevision {
    let newest = stored_group(world).configs.newest();
    let number = newest.map_or(0, |newest| newest.number) + 1;
    let edit = EditSummary {
        fields: Default::default(),
        routes: Default::default(),
        scope: "global".into(),
        what: "origins".into(),
    };
    let of_cors = PluginEdits {
        first: vec![edit],
        more: 0,
    };
    let edits = RevisionEdits {
        by_plugin: BTreeMap::from([("cors".to_owned(), of_cors)]),
        values: digest_of(&format!("edits {number}")),
        variable_fields: BTreeMap::new(),
        ..crate::configs::no_edits()
    };
    ConfigRevision {
        edits: Some(edits),
        ..revision(number)
    }
}

pub fn propose_revision(world: &mut World, revision: ConfigRevision) -> Result<(), String> {
    world.now = world.now.plus_ms(1);
    world.try_propose(Command::SetConfigs {
        group: group(),
        revision: Box::new(revision),
    })
}

pub fn write_revision(world: &mut World, revision: ConfigRevision) {
    propose_revision(world, revision).unwrap();
    conclude_revision(world, BTreeMap::new());
}

pub fn conclude_revision(world: &mut World, refused: BTreeMap<String, Failure>) {
    if stored_group(world).configs.applier.is_none() {
        let command = Command::AssignConfigApplier {
            group: group(),
            node: node(0),
            replaces: None,
        };
        world.try_propose(command).unwrap();
    }
    let (_, answer) = stored_group(world).configs.applier.clone().unwrap();
    let command = Command::ConcludeConfigs {
        group: group(),
        answer,
        refused,
        except: Default::default(),
    };
    world.try_propose(command).unwrap();
}

/// Uploads the release, and returns the step that installs it.
pub fn upload_for_step(world: &mut World, version: &str) -> v1::ChangeStepRequest {
    let release = empty_release(
        PLUGIN.parse().unwrap(),
        version,
        digest_of(version),
        world.now,
    );
    world
        .try_propose(Command::RegisterRelease { release })
        .unwrap();
    v1::ChangeStepRequest {
        installs: vec![world.request().install(version)],
        ..Default::default()
    }
}

fn next_change_id(world: &World) -> String {
    derive_request_id("change", "", &world.state.audit.count.to_string())
}

pub fn plan_apply(world: &World, steps: Vec<v1::ChangeStepRequest>) -> ChangePlan {
    let request = v1::StartChangeRequest {
        request_id: next_change_id(world),
        intent: "intent".into(),
        steps,
        ..Default::default()
    };
    change::plan(request).unwrap()
}

pub fn plan_undo_of(world: &World, id: u32, plugins: &[&str]) -> Result<ChangePlan, Fault> {
    let request = v1::UndoChangeRequest {
        request_id: next_change_id(world),
        id,
        plugins: plugins.iter().map(ToString::to_string).collect(),
        ..Default::default()
    };
    change::plan_undo(world.sources(), &request)
}

pub fn propose_change(world: &mut World, plan: &ChangePlan) -> Result<(), String> {
    let mut change = Box::new(plan.change.clone());
    change.requests = Some(requests_file());
    world.try_propose(Command::StartChange {
        group: group(),
        change,
        undone_parts: plan.undone_parts,
    })
}

pub fn find_due(world: &World, number: u32) -> Option<Due> {
    let group = stored_group(world);
    progress::find_due(&world.state, group, group.change(number).unwrap())
}

/// Commits what the leader's plan decides about changes.
pub fn follow_plan(world: &mut World) {
    let commands = kctl_rollout::plan(&world.state, &world.fleet, world.now).commands;
    for command in commands {
        if matches!(command, Command::AdvanceChange { .. }) {
            world.try_propose(command).unwrap();
        }
    }
}

/// Runs the way back of a change that has turned back.
pub fn run_way_back(world: &mut World, number: u32) {
    loop {
        let change = stored_group(world).change(number).unwrap().clone();
        let Some(step) = change.next_step() else {
            return;
        };
        let requests = change::request_way_back(world.sources(), &group(), &change).unwrap();
        match step.kind {
            ChangeStepKind::Revert => {
                let mut revision = next_revision(world);
                revision.request.id = change.step_id(&group(), change.started);
                revision.reverts = step.reverts;
                write_revision(world, revision);
            }
            ChangeStepKind::Return => {
                world.start_operation(kctl_admission::undo(world.sources(), &requests.undos[0]));
            }
            _ => {
                let removal = &requests.removals[0];
                world.start_operation(kctl_admission::remove(world.sources(), removal));
            }
        }
        advance_change(world, number, change.started, None).unwrap();
        world.finish_despite_faults();
    }
}

pub fn advance_change(
    world: &mut World,
    change: u32,
    step: usize,
    failure: Option<Fault>,
) -> Result<(), String> {
    world.try_propose(Command::AdvanceChange {
        group: group(),
        change,
        step,
        failure,
        way_back: Vec::new(),
    })
}

pub fn revision_of_step(world: &World, plan: &ChangePlan, step: usize) -> ConfigRevision {
    let mut revision = next_revision(world);
    revision.request.id = plan.change.step_id(&group(), step);
    revision.reverts = plan.change.steps[step].reverts;
    revision
}

/// Makes the step's request, but does not record its start.
pub fn request_step(world: &mut World, plan: &ChangePlan, step: usize) {
    let mut requests = plan.requests[step].clone();
    let decision = match plan.change.steps[step].kind {
        ChangeStepKind::Install => kctl_admission::install(world.sources(), &requests.installs[0]),
        ChangeStepKind::Remove => kctl_admission::remove(world.sources(), &requests.removals[0]),
        ChangeStepKind::Return => {
            // These nodes have no traffic to watch.
            requests.undos[0].policy = world.request().undo().policy;
            kctl_admission::undo(world.sources(), &requests.undos[0])
        }
        ChangeStepKind::Configure | ChangeStepKind::Revert => {
            return write_revision(world, revision_of_step(world, plan, step));
        }
        ChangeStepKind::Abort => return abort(world).unwrap(),
        ChangeStepKind::Repair => unreachable!("a repair has no request"),
    };
    if !matches!(decision, Ok(Decision::Known(_) | Decision::Satisfied)) {
        world.start_operation(decision);
    }
}

/// Starts the change, and runs it until it has ended. Injected faults stay.
pub fn run_change(world: &mut World, plan: &ChangePlan) {
    propose_change(world, plan).unwrap();
    let number = stored_group(world).changes.last().unwrap().number;
    for step in 0..plan.requests.len() {
        let started = stored_group(world).change(number).unwrap().started;
        if started != step || find_due(world, number) != Some(Due::Start) {
            break;
        }
        request_step(world, plan, step);
        advance_change(world, number, step, None).unwrap();
        world.finish_despite_faults();
    }
    follow_plan(world);
    run_way_back(world, number);
}

/// The sealed file with the requests of any change.
pub fn requests_file() -> Digest {
    digest_of("requests")
}
