//! Decides when kctl's users and the other writer change configurations.
//!
//! They do so now and then among the faults. Few revisions reach Kong there, so a last phase lets
//! them compete on a healthy cluster, where the history grows long enough for undos.

use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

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
    Settle,
}

const PROGRESS_WEIGHTS: [(Progress, u32); 5] = [
    (Progress::Nothing, 15),
    (Progress::Commit, 25),
    (Progress::StepApplier, 40),
    (Progress::RestartApplier, 2),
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

    fn make_progress(&mut self) -> CheckResult {
        let record = self.cluster.groups.get(&group());
        let applier = record.and_then(|record| record.configs.applier.clone());
        let applier = applier.filter(|(node, _)| self.nodes.contains_key(node));
        let drawn = PROGRESS_WEIGHTS.choose_weighted(&mut self.config_rng, |progress| progress.1);
        match (drawn.unwrap().0, applier) {
            (Progress::Commit, _) => {
                self.run_control_plane()?;
            }
            (Progress::StepApplier, Some((node, _))) => {
                for _ in 0..self.config_rng.random_range(1..=MAX_APPLIER_STEPS) {
                    self.step_agent(&node)?;
                }
            }
            (Progress::RestartApplier, Some((node, _))) => self.kill_and_restart_agent(&node),
            (Progress::Settle, _) => {
                for _ in 0..SETTLING_ROUNDS {
                    self.run_round()?;
                }
            }
            (Progress::Nothing | Progress::StepApplier | Progress::RestartApplier, _) => {}
        }
        Ok(())
    }
}
