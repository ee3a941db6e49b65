//! Decides when kctl's users and the other writer change configurations.
//!
//! They do so now and then among the faults. Few revisions reach Kong there, so a last phase lets
//! them compete on a healthy cluster, where the history grows long enough for undos.

use kctl_protocol::name::NodeId;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use crate::agent::plugins_in_use;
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

impl World {
    /// Lets a user of kctl or the other writer do one thing.
    pub fn change_configs(&mut self) -> CheckResult {
        let drawn = EVENT_WEIGHTS.choose_weighted(&mut self.config_rng, |event| event.1);
        match drawn.unwrap().0 {
            Event::StartCommand => self.start_random_command()?,
            Event::ProposeDraft => self.propose_draft()?,
            Event::FollowStatus => self.follow_status()?,
            Event::OtherWriter => self.act_as_other_writer(),
            Event::ChooseHealing => self.choose_healing(),
        }
        Ok(())
    }

    /// Runs the last phase. It begins and ends with a cluster that has converged.
    pub fn compete_for_configs(&mut self) -> CheckResult {
        // The commands from the time of the faults have timed out.
        self.config_store.drafts.clear();
        for _ in 0..TURNS {
            self.events += 1;
            self.change_configs()?;
            self.make_progress()?;
        }
        self.converge()
    }

    fn find_applier(&self) -> Option<NodeId> {
        let (node, _) = self.cluster.groups.get(&group())?.configs.applier.clone()?;
        self.nodes.contains_key(&node).then_some(node)
    }

    fn make_progress(&mut self) -> CheckResult {
        let drawn = PROGRESS_WEIGHTS.choose_weighted(&mut self.config_rng, |progress| progress.1);
        match (drawn.unwrap().0, self.find_applier()) {
            (Progress::Commit, _) => {
                self.run_control_plane()?;
            }
            (Progress::Settle, _) => {
                for _ in 0..SETTLING_ROUNDS {
                    self.run_round()?;
                }
            }
            (Progress::Nothing, _) | (_, None) => {}
            (Progress::StepApplier, Some(node)) => self.step_a_few_times(&node)?,
            (Progress::RestartApplier, Some(node)) => self.kill_and_restart_agent(&node),
            (Progress::ReplaceApplier, Some(node)) => self.replace_applier(&node)?,
        }
        Ok(())
    }

    fn step_a_few_times(&mut self, node: &NodeId) -> CheckResult {
        for _ in 0..self.config_rng.random_range(1..=MAX_APPLIER_STEPS) {
            self.step_agent(node)?;
        }
        Ok(())
    }

    /// Restarts the applier's Kong. The leader gives the task to another node at once, while the
    /// former applier still has its lease, and begins one more round with its old task.
    fn replace_applier(&mut self, former: &NodeId) -> CheckResult {
        self.node_mut(former).machine.kong.stop();
        self.step_agent(former)?;
        self.run_control_plane()?;
        let used = plugins_in_use(&self.entities);
        self.node_mut(former).machine.start(&used);
        self.step_agent(former)?;

        if let Some(successor) = self.find_applier() {
            self.step_a_few_times(&successor)?;
        }
        self.step_a_few_times(former)
    }
}
