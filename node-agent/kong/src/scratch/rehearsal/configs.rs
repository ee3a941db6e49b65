//! Rehearses a change of configurations. Its answers nearly always differ, so only a finding
//! that needs a second run costs a reload.

use std::collections::BTreeSet;
use std::{mem, slice};

use kctl_protocol::rehearsal::{IntendedEffects, RehearsalReport};
use kctl_rehearsal::compare::{ROUNDS, compare_change};
use kctl_rehearsal::plan::RehearsalPlan;
use kctl_rehearsal::run::Run;

use super::exploration::Exploration;
use super::recorder::RunRecorder;
use super::rounds::SendSchedule;
use super::{Rehearser, ScratchSide, Setup, StartError, blame_former, blame_new};
use crate::scratch::share::run_both;

impl Rehearser<'_> {
    /// Compares the two sides of `plan`. A failure must repeat in a second run of the new side.
    /// Dropping the future ends both Kongs.
    pub async fn compare_configs(
        &self,
        former: &Setup,
        new: &Setup,
        plan: &RehearsalPlan,
        intended: IntendedEffects,
    ) -> Result<RehearsalReport, (ScratchSide, StartError)> {
        let mut first = Box::pin(Exploration::run(self, former, new, plan)).await?;
        let plan = &first.plan;
        let mut new_runs = vec![mem::take(&mut first.new.run)];
        let verdict = compare_change(
            plan,
            intended,
            slice::from_ref(&first.former.run),
            &new_runs,
        );

        let repeat =
            Box::pin(self.repeat_and_stop(&mut first.former, former, plan, &verdict.suspects));
        let former_result = if verdict.needs_confirmation {
            let schedule = SendSchedule::new(plan, ROUNDS).ending_with(&verdict.suspects);
            let rerun_new = Box::pin(self.rerun_and_stop(&mut first.new, new, &schedule));
            let (former_result, new_result) = run_both(repeat, rerun_new).await;
            new_runs.push(new_result.map_err(blame_new)?.run);
            former_result
        } else {
            let (former_result, ()) = tokio::join!(repeat, first.new.stop());
            former_result
        };
        let former_runs = former_result.map_err(blame_former)?;
        Ok(compare_change(plan, intended, &former_runs, &new_runs).report)
    }

    /// Sends `suspects` again, to learn which of their results vary. Returns all runs of this side.
    async fn repeat_and_stop(
        &self,
        recorder: &mut RunRecorder,
        setup: &Setup,
        plan: &RehearsalPlan,
        suspects: &BTreeSet<usize>,
    ) -> Result<Vec<Run>, StartError> {
        if recorder.is_running() || suspects.is_empty() {
            // The run is complete without its repeats.
            let _ended_early = SendSchedule::of_repeats(plan, suspects)
                .send_to(recorder)
                .await;
            recorder.stop().await;
            return Ok(vec![mem::take(&mut recorder.run)]);
        }
        // This Kong had to leave its memory to the other one.
        let schedule = SendSchedule::new(plan, ROUNDS)
            .ending_with(suspects)
            .repeating(suspects);
        let second = self.run_and_stop(setup, &schedule).await?;
        Ok(vec![mem::take(&mut recorder.run), second.run])
    }
}
