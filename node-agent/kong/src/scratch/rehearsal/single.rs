//! Sends the planned requests of a rehearsal to a single Kong, and records the results without a
//! comparison.

use kctl_rehearsal::explore::Explorer;
use kctl_rehearsal::plan::RehearsalPlan;
use kctl_rehearsal::run::{EarlyEnd, Run};

use super::exploration::{SLOW_REQUEST, TIME_LIMIT, is_intact};
use super::recorder::{Deadline, RunRecorder};
use super::rounds::SendSchedule;
use super::{Confinement, Rehearser, Setup, StartError};

/// Each request is sent once. Unless the Kong is sealed off from the network, it may reach real
/// services.
const ROUNDS: usize = 1;

impl Rehearser<'_> {
    /// Sends each request of `plan` once. A sealed Kong also gets variants with edited inputs,
    /// until one hangs or crashes. Returns the plan with the variants appended.
    pub async fn explore(
        &self,
        setup: &Setup,
        plan: &RehearsalPlan,
    ) -> Result<(RehearsalPlan, Run), StartError> {
        let mut recorder = self
            .start_and_run(setup, &SendSchedule::new(plan, ROUNDS))
            .await?;
        let mut explored = plan.clone();
        // Variants need a Kong that has got all planned requests without a hang or a crash.
        if self.confinement == Confinement::Sealed && is_intact(&recorder) {
            let result = Box::pin(send_variants(&mut recorder, &mut explored)).await;
            recorder.run.early_end = result.err();
            // Record what the plugins' timers have done meanwhile.
            recorder.update_background().await;
        }
        recorder.stop().await;
        // The plan notes which inputs the plugins have read. There is no former run to add.
        explored.note_inputs([&Run::default(), &recorder.run]);
        Ok((explored, recorder.run))
    }

    /// Sends each request of `plan` once to a fresh Kong, in the order of [`Self::explore`].
    pub async fn replay(&self, setup: &Setup, plan: &RehearsalPlan) -> Result<Run, StartError> {
        let schedule = SendSchedule::new(plan, ROUNDS);
        Ok(self.run_and_stop(setup, &schedule).await?.run)
    }
}

/// Lets the explorer append one variant at a time to `plan`, and sends it.
async fn send_variants(
    recorder: &mut RunRecorder,
    plan: &mut RehearsalPlan,
) -> Result<(), EarlyEnd> {
    // The explorer is made to compare two releases, but here there is only one.
    let no_former_run = Run::default();
    let mut explorer = Explorer::new(plan, &no_former_run, &recorder.run);
    let deadline = Deadline::after(TIME_LIMIT);
    while let Some(index) = explorer.extend(plan, &no_former_run, &recorder.run) {
        let slow_after = Deadline::after(SLOW_REQUEST);
        // If another plugin answers first, this also retries with that plugin turned off.
        recorder.send_with_bypass(plan, index, deadline).await?;
        if recorder.has_broken_down() {
            return Err(EarlyEnd::HangOrCrash);
        }
        if slow_after.has_passed() {
            // The plugin may take a number in the request for a time to sleep.
            explorer.note_delay(&plan.requests[index]);
        }
    }
    Ok(())
}
