//! Decides when kctl's users and the other writer change configurations.
//!
//! They do so now and then among the faults. Few revisions reach Kong there, so a last phase lets
//! them compete on a healthy cluster, where the history grows long enough for undos.

use kctl_protocol::name::NodeId;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use crate::agent::plugins_in_use;
use crate::chaos::kill_and_restart_agent;
use crate::configs::fixes::follow_status;
use crate::configs::other_writer::act_as_other_writer;
use crate::configs::users::{choose_healing, propose_draft, start_random_command};
use crate::control::group;
use crate::invariants::CheckResult;
use crate::world::World;

/// The number of changes in the last phase.
const TURNS: usize = 80;
/// The most steps of the applier between two changes. A round with one write has five.
const MAX_APPLIER_STEPS: usize = 4;
/// So many rounds of the whole cluster write a revision, conclude it, and report the drift.
const SETTLING_ROUNDS: usize = 4;

#[derive(Clone, Copy)]
enum Event {
    StartCommand,
    ProposeDraft,
    FollowStatus,
    OtherWriter,
    ChooseHealing,
}

const EVENT_WEIGHTS: [(Event, u32); 5] = [
    (Event::StartCommand, 30),
    (Event::ProposeDraft, 36),
    (Event::FollowStatus, 8),
    (Event::OtherWriter, 23),
    (Event::ChooseHealing, 3),
];

/// What the cluster does between two changes.
#[derive(Clone, Copy)]
enum Progress {
    Nothing,
    /// The log commits, and the agents get their specs.
    Commit,
    /// The applier alone takes a few steps, so that the next change can land inside its round.
    StepApplier,
    RestartApplier,
    ReplaceApplier,
    Settle,
}

const PROGRESS_WEIGHTS: [(Progress, u32); 6] = [
    (Progress::Nothing, 11),
    (Progress::Commit, 25),
    (Progress::StepApplier, 40),
    (Progress::RestartApplier, 2),
    (Progress::ReplaceApplier, 4),
    (Progress::Settle, 18),
];

/// Lets a user of kctl or the other writer do one thing.
pub fn change_configs(world: &mut World) -> CheckResult {
    let drawn = EVENT_WEIGHTS.choose_weighted(&mut world.config_rng, |event| event.1);
    match drawn.unwrap().0 {
        Event::StartCommand => start_random_command(world)?,
        Event::ProposeDraft => propose_draft(world)?,
        Event::FollowStatus => follow_status(world)?,
        Event::OtherWriter => act_as_other_writer(world),
        Event::ChooseHealing => choose_healing(world),
    }
    Ok(())
}

/// Runs the last phase. It begins and ends with a cluster that has converged.
pub fn compete_for_configs(world: &mut World) -> CheckResult {
    // The commands from the time of the faults have timed out.
    world.config_store.drafts.clear();
    for _ in 0..TURNS {
        world.events += 1;
        change_configs(world)?;
        make_progress(world)?;
    }
    world.converge()
}

fn find_applier(world: &World) -> Option<NodeId> {
    let (node, _) = world
        .cluster
        .groups
        .get(&group())?
        .configs
        .applier
        .clone()?;
    world.nodes.contains_key(&node).then_some(node)
}

fn make_progress(world: &mut World) -> CheckResult {
    let drawn = PROGRESS_WEIGHTS.choose_weighted(&mut world.config_rng, |progress| progress.1);
    match (drawn.unwrap().0, find_applier(world)) {
        (Progress::Commit, _) => {
            world.run_control_plane()?;
        }
        (Progress::Settle, _) => {
            for _ in 0..SETTLING_ROUNDS {
                world.run_round()?;
            }
        }
        (Progress::Nothing, _) | (_, None) => {}
        (Progress::StepApplier, Some(node)) => step_a_few_times(world, &node)?,
        (Progress::RestartApplier, Some(node)) => kill_and_restart_agent(world, &node),
        (Progress::ReplaceApplier, Some(node)) => replace_applier(world, &node)?,
    }
    Ok(())
}

fn step_a_few_times(world: &mut World, node: &NodeId) -> CheckResult {
    for _ in 0..world.config_rng.random_range(1..=MAX_APPLIER_STEPS) {
        world.step_agent(node)?;
    }
    Ok(())
}

/// Restarts the applier's Kong. The leader gives the task to another node at once, while the
/// former applier still has its lease, and begins one more round with its old task.
fn replace_applier(world: &mut World, former: &NodeId) -> CheckResult {
    world.node_mut(former).machine.kong.stop();
    world.step_agent(former)?;
    world.run_control_plane()?;
    let used = plugins_in_use(&world.entities);
    world.node_mut(former).machine.start(&used);
    world.step_agent(former)?;

    if let Some(successor) = find_applier(world) {
        step_a_few_times(world, &successor)?;
    }
    step_a_few_times(world, former)
}
