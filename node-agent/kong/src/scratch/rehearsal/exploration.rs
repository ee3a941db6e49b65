//! Makes the first run of a rehearsal, in the former Kong and in the new one.
//!
//! Both get the planned requests. Then the [`Explorer`] invents variants of them, with edited
//! inputs, from what the plugins have read so far. Each variant joins the plan and goes to both.
//!
//! If the former Kong hangs or crashes on a variant, the change is not to blame. That variant
//! leaves the plan, and fresh Kongs replay the others, so that every later run can replay the plan.
//!
//! With memory for only one Kong, the variants go to the former one, and the new one replays them.

use std::time::Duration;

use kctl_rehearsal::compare::ROUNDS;
use kctl_rehearsal::explore::Explorer;
use kctl_rehearsal::plan::RehearsalPlan;
use kctl_rehearsal::run::EarlyEnd;

use super::recorder::{Deadline, RunRecorder};
use super::rounds::SendSchedule;
use super::{Confinement, Rehearser, ScratchSide, Setup, StartError, blame_former, blame_new};
use crate::scratch::share::run_both;

/// The time for all variants, which begins anew after a restart. They take a second on an idle
/// machine, but a busy node must get through them too.
pub const TIME_LIMIT: Duration = Duration::from_secs(30);
/// Restarts are few, because each may follow a hang of several seconds.
const MAX_RESTARTS: usize = 3;
/// If a request takes longer, the plugin may have used a number in it as a time to sleep. The limit
/// is low enough to notice a sleep of 1 second.
pub const SLOW_REQUEST: Duration = Duration::from_millis(900);

pub struct Exploration<'a> {
    rehearser: &'a Rehearser<'a>,
    former_setup: &'a Setup,
    new_setup: &'a Setup,
    /// The caller's plan, followed by the variants.
    pub plan: RehearsalPlan,
    pub former: RunRecorder,
    /// With memory for only one Kong, it is stopped during the exploration.
    pub new: RunRecorder,
}

impl<'a> Exploration<'a> {
    /// Makes the first run. The Kongs may still run afterwards, so that the caller can reuse them.
    pub async fn run(
        rehearser: &'a Rehearser<'a>,
        former_setup: &'a Setup,
        new_setup: &'a Setup,
        plan: &RehearsalPlan,
    ) -> Result<Self, (ScratchSide, StartError)> {
        let schedule = SendSchedule::new(plan, ROUNDS);
        let has_memory_for_both = rehearser.has_memory_for_two_kongs();
        let (former, new) = if has_memory_for_both {
            rehearser
                .start_and_run_both(former_setup, new_setup, &schedule)
                .await?
        } else {
            // The explorer needs this run to learn what the new release reads.
            let new = rehearser.run_and_stop(new_setup, &schedule).await;
            let former = rehearser.start_and_run(former_setup, &schedule).await;
            (former.map_err(blame_former)?, new.map_err(blame_new)?)
        };
        let mut exploration = Self {
            rehearser,
            former_setup,
            new_setup,
            plan: plan.clone(),
            former,
            new,
        };

        // Only a sealed Kong lacks the network. From any other, hundreds of invented requests would
        // reach real services.
        if rehearser.confinement == Confinement::Sealed
            && is_intact(&exploration.former)
            && is_intact(&exploration.new)
        {
            let early_end = exploration.explore().await.err();
            exploration.former.run.early_end = early_end;
            exploration.new.run.early_end = early_end;
            // Record what the plugins' timers have done meanwhile.
            tokio::join!(
                exploration.former.update_background(),
                exploration.new.update_background()
            );
        }
        let has_variants = exploration.plan.requests.len() > plan.requests.len();
        if has_variants && !has_memory_for_both {
            exploration.replay_on_new().await.map_err(blame_new)?;
        }
        // Record in the plan which parts of the requests the plugins have read.
        exploration
            .plan
            .note_inputs([&exploration.former.run, &exploration.new.run]);
        Ok(exploration)
    }

    /// Sends variants until the explorer has no more.
    async fn explore(&mut self) -> Result<(), EarlyEnd> {
        let mut explorer = Explorer::new(&self.plan, &self.former.run, &self.new.run);
        let mut deadline = Deadline::after(TIME_LIMIT);
        let mut restarts = 0;
        while let Some(index) = explorer.extend(&mut self.plan, &self.former.run, &self.new.run) {
            let slow_after = Deadline::after(SLOW_REQUEST);
            let result = self.send_to_both(index, deadline).await;
            if self.former.has_broken_down() {
                explorer.withdraw(&mut self.plan);
                self.former.run.exchanges.remove(&index);
                self.new.run.exchanges.remove(&index);
                if restarts == MAX_RESTARTS {
                    return Err(EarlyEnd::HangOrCrash);
                }
                restarts += 1;
                self.restart().await?;
                deadline = Deadline::after(TIME_LIMIT);
            } else if self.new.has_broken_down() {
                return Err(EarlyEnd::HangOrCrash);
            } else {
                result?;
                if slow_after.has_passed() {
                    explorer.note_delay(&self.plan.requests[index]);
                }
            }
        }
        Ok(())
    }

    /// Sends the plan's request at `index` to each running Kong. If a plugin other than the tested
    /// one answers it, the request is sent again without that plugin, which is the bypass.
    async fn send_to_both(&mut self, index: usize, deadline: Deadline) -> Result<(), EarlyEnd> {
        let to_former = self.former.send_with_bypass(&self.plan, index, deadline);
        if !self.new.is_running() {
            return to_former.await;
        }
        let to_new = self.new.send_with_bypass(&self.plan, index, deadline);
        let (former_result, new_result) = tokio::join!(to_former, to_new);
        former_result.and(new_result)
    }

    /// Replays the plan on fresh Kongs. If that fails, the runs so far stay.
    async fn restart(&mut self) -> Result<(), EarlyEnd> {
        let rehearser = self.rehearser;
        let schedule = SendSchedule::new(&self.plan, ROUNDS);
        let rerun_former = rehearser.rerun(&mut self.former, self.former_setup, &schedule);
        if !self.new.is_running() {
            self.former = require_intact(rerun_former.await)?;
            return Ok(());
        }
        let rerun_new = rehearser.rerun(&mut self.new, self.new_setup, &schedule);
        let (former_result, new_result) = run_both(rerun_former, rerun_new).await;
        let former = require_intact(former_result)?;
        self.new = require_intact(new_result)?;
        self.former = former;
        Ok(())
    }

    /// Sends the whole plan to a new Kong, after the former one has freed its memory.
    async fn replay_on_new(&mut self) -> Result<(), StartError> {
        self.former.stop().await;
        let schedule = SendSchedule::new(&self.plan, ROUNDS);
        self.new = self
            .rehearser
            .run_and_stop(self.new_setup, &schedule)
            .await?;
        Ok(())
    }
}

/// Whether the Kong got all its requests, and neither hung nor crashed.
pub fn is_intact(recorder: &RunRecorder) -> bool {
    recorder.run.early_end.is_none() && !recorder.has_broken_down()
}

fn require_intact(result: Result<RunRecorder, StartError>) -> Result<RunRecorder, EarlyEnd> {
    result.ok().filter(is_intact).ok_or(EarlyEnd::HangOrCrash)
}
