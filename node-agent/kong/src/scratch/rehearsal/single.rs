//! Runs a plan in a single Kong, which has no other to compare with.

use kctl_rehearsal::explore::Explorer;
use kctl_rehearsal::plan::RehearsalPlan;
use kctl_rehearsal::run::{EarlyEnd, Run};

use super::exploration::{DELAY, TIME_LIMIT, is_intact};
use super::recorder::{Deadline, RunRecorder};
use super::rounds::SendSchedule;
use super::{Confinement, Rehearser, Setup, StartError};

/// Without the seal, each request may reach real services.
const ROUNDS: usize = 1;

impl Rehearser<'_> {
    /// Sends each request of `plan` once and, in a sealed Kong, variants of them. Returns the plan
    /// with the variants appended. A variant that hangs or crashes is the last.
    pub async fn explore(
        &self,
        setup: &Setup,
        plan: &RehearsalPlan,
    ) -> Result<(RehearsalPlan, Run), StartError> {
        let mut recorder = self
            .start_and_run(setup, &SendSchedule::new(plan, ROUNDS))
            .await?;
        let mut explored = plan.clone();
        if self.confinement == Confinement::Sealed && is_intact(&recorder) {
            let result = Box::pin(send_variants(&mut recorder, &mut explored)).await;
            recorder.run.early_end = result.err();
            recorder.update_background().await;
        }
        recorder.stop().await;
        explored.note_inputs([&Run::default(), &recorder.run]);
        Ok((explored, recorder.run))
    }

    /// Sends each request of `plan` once to a fresh Kong, in the order of [`Self::explore`].
    pub async fn replay(&self, setup: &Setup, plan: &RehearsalPlan) -> Result<Run, StartError> {
        let schedule = SendSchedule::new(plan, ROUNDS);
        Ok(self.run_and_stop(setup, &schedule).await?.run)
    }
}

async fn send_variants(
    recorder: &mut RunRecorder,
    plan: &mut RehearsalPlan,
) -> Result<(), EarlyEnd> {
    let no_former_run = Run::default();
    let mut explorer = Explorer::new(plan, &no_former_run, &recorder.run);
    let deadline = Deadline::after(TIME_LIMIT);
    while let Some(index) = explorer.extend(plan, &no_former_run, &recorder.run) {
        let usual_end = Deadline::after(DELAY);
        recorder.send_with_bypass(plan, index, deadline).await?;
        if recorder.has_broken_down() {
            return Err(EarlyEnd::HangOrCrash);
        }
        if usual_end.has_passed() {
            explorer.note_delay(&plan.requests[index]);
        }
    }
    Ok(())
}
