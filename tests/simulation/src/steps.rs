//! Starts changes of several steps, and makes the requests of the steps that the leader's plan
//! names. It follows `control-plane/src/api/changes/steps.rs`: the product's admission decides.

use kctl_admission::Decision;
use kctl_admission::change::{self, request_way_back};
use kctl_admission::configs::undo::list_reverted_plugins;
use kctl_protocol::change::ChangeStepKind;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1;
use kctl_rollout::changes::DueStep;
use kctl_state::state::Command;
use kctl_state::state::changes::ChangeRecord;
use kctl_state::state::operation::TrafficCheck;

use crate::clients::TESTED_PLUGIN;
use crate::configs::checked::{Edit, build_edit, build_way_back};
use crate::control::group;
use crate::invariants::Violation;
use crate::requests::{self, RequestOptions, digest, plugin};
use crate::world::World;

#[derive(Clone, Debug)]
pub enum StepRequest {
    Install(Box<v1::InstallRequest>),
    Configure(Edit),
}

impl StepRequest {
    pub fn upgrade(version: u32, policy: v1::RolloutPolicy) -> Self {
        let plugin = plugin(TESTED_PLUGIN);
        Self::Install(Box::new(v1::InstallRequest {
            plugin: plugin.to_string(),
            digest: digest(&plugin, version).to_string(),
            version: version.to_string(),
            target: Some(requests::all_nodes()),
            policy: Some(policy),
            ..Default::default()
        }))
    }
}

/// The commands that upload the releases of an `apply`, and start it.
pub fn build_apply(world: &mut World, mut steps: Vec<StepRequest>) -> Vec<Command> {
    let mut commands = Vec::new();
    let mut request = v1::StartChangeRequest {
        request_id: RequestOptions::new(world.next_serial(), <_>::default())
            .id
            .to_string(),
        ..Default::default()
    };
    for step in &steps {
        request.steps.push(match step {
            StepRequest::Install(install) => {
                let version = install.version.parse().unwrap();
                let release = requests::build_release(&plugin(TESTED_PLUGIN), version, world.now);
                commands.push(Command::RegisterRelease { release });
                v1::ChangeStepRequest {
                    installs: vec![v1::InstallRequest {
                        version: String::new(),
                        ..(**install).clone()
                    }],
                    ..Default::default()
                }
            }
            StepRequest::Configure(_) => v1::ChangeStepRequest {
                configs: Some(<_>::default()),
                ..Default::default()
            },
        });
    }

    let mut plan = change::plan(request).unwrap();
    for (step, planned) in steps.iter_mut().zip(&mut plan.requests) {
        if let StepRequest::Install(install) = step {
            **install = planned.installs.remove(0);
        }
    }
    let file = Digest::of(plan.change.request.id.as_bytes());
    world.step_requests.insert(file, steps);
    plan.change.requests = Some(file);
    commands.push(Command::StartChange {
        group: group(),
        change: Box::new(plan.change),
        undone_parts: 0,
    });
    commands
}

/// Returns whether any step was due.
pub fn make_due_requests(world: &mut World) -> Result<bool, Violation> {
    let due_steps = std::mem::take(&mut world.members[world.leader].due_steps);
    for step in &due_steps {
        let result = make_requests(world, step)?;
        let leader = &world.members[world.leader];
        let now = leader.clock(world.now);
        leader.inventory.record_attempt(step.clone(), result, now);
    }
    Ok(!due_steps.is_empty())
}

fn make_requests(world: &mut World, due: &DueStep) -> Result<Result<(), Fault>, Violation> {
    let lost_race = || Err(Fault::new(Code::SUPERSEDED, "another command came first"));
    let Some(change) = due.find_change(&world.members[world.leader].state).cloned() else {
        return Ok(lost_race());
    };
    let command = match build_command(world, &change) {
        Ok(Some(command)) => command,
        nothing_to_commit => return Ok(nothing_to_commit.map(drop)),
    };
    world.propose(world.leader, vec![command], None);
    while !world.proposals.is_empty() {
        world.commit(0)?;
    }
    let change = due.find_change(&world.cluster);
    let has_started = change.is_some_and(|change| change.steps[due.index].has_parts());
    Ok(if has_started { Ok(()) } else { lost_race() })
}

/// `None` if the step has nothing to do.
fn build_command(world: &mut World, change: &ChangeRecord) -> Result<Option<Command>, Fault> {
    let step = change.next_step().unwrap();
    let request_id = change.step_id(&group(), change.started);
    let leader = &world.members[world.leader];
    if step.kind == ChangeStepKind::Revert {
        let plugins = list_reverted_plugins(&leader.state, &group(), change, change.started);
        let command = build_way_back(world, step.reverts.unwrap(), plugins, request_id);
        world.count("way back: configurations");
        return command;
    }
    let decision = match change.requests {
        Some(file) => match world.step_requests[&file][change.started].clone() {
            StepRequest::Configure(edit) => {
                return build_edit(world, edit, TrafficCheck::Enforce, Some(request_id));
            }
            StepRequest::Install(install) => leader.view(world.now, |sources| {
                kctl_admission::install(sources, &install)
            }),
        },
        None => {
            let decision = leader.view(world.now, |sources| {
                match &request_way_back(sources, &group(), change)?.undos[..] {
                    [undo] => kctl_admission::undo(sources, undo),
                    _ => Ok(Decision::Satisfied),
                }
            });
            world.count("way back: release");
            decision
        }
    };
    Ok(match decision? {
        Decision::Start(operation) => Some(Command::StartOperation { operation }),
        Decision::Known(_) | Decision::Satisfied => None,
    })
}
