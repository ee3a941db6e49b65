//! Rehearses a change of plugin configurations: sends the same requests to a Kong with the former
//! ones and to a Kong with the new ones.
//!
//! The requests whose results differ are suspects, and such a change nearly always has some. To
//! save time, the former Kong repeats them without a reload. The new Kong is reloaded only if a
//! finding needs confirmation.

use std::collections::BTreeSet;
use std::{mem, slice};

use kctl_net::timeline::StepSpan;
use kctl_protocol::intent::IntendedEffects;
use kctl_protocol::rehearsal::RehearsalReport;
use kctl_rehearsal::compare::{ROUNDS, compare_change};
use kctl_rehearsal::plan::RehearsalPlan;
use kctl_rehearsal::run::Run;

use super::exploration::Exploration;
use super::recorder::RunRecorder;
use super::rounds::SendSchedule;
use super::{Rehearser, ScratchSide, Setup, StartError, blame_former, blame_new};
use crate::scratch::share::run_both;

impl Rehearser<'_> {
    /// Compares the results of `plan` before and after the change. `intended` has the effects that
    /// the user accepts. Dropping the future ends both Kongs.
    pub async fn compare_configs(
        &self,
        former: &Setup,
        new: &Setup,
        plan: &RehearsalPlan,
        intended: IntendedEffects,
    ) -> Result<RehearsalReport, (ScratchSide, StartError)> {
        let _span = StepSpan::begin("rehearsal");
        let mut first = Box::pin(Exploration::run(self, former, new, plan)).await?;
        let plan = &first.plan;
        let mut new_runs = vec![mem::take(&mut first.new.run)];
        let first_former_run = slice::from_ref(&first.former.run);
        let verdict = compare_change(plan, intended, first_former_run, &new_runs);

        let repeat_former =
            Box::pin(self.repeat_and_stop(&mut first.former, former, plan, &verdict.suspects));
        let former_result = if verdict.needs_confirmation {
            let schedule = SendSchedule::new(plan, ROUNDS).ending_with(&verdict.suspects);
            let rerun_new = Box::pin(self.rerun_and_stop(&mut first.new, new, &schedule));
            let (former_result, new_result) = run_both(repeat_former, rerun_new).await;
            new_runs.push(new_result.map_err(blame_new)?.run);
            former_result
        } else {
            let (former_result, ()) = tokio::join!(repeat_former, first.new.stop());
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
            // The repeats join the first run, which stays valid if they end early.
            let _ended_early = SendSchedule::of_repeats(plan, suspects)
                .send_to(recorder)
                .await;
            recorder.stop().await;
            return Ok(vec![mem::take(&mut recorder.run)]);
        }
        // This Kong was stopped to free memory for the other one, so a fresh one replays the plan.
        let schedule = SendSchedule::new(plan, ROUNDS)
            .ending_with(suspects)
            .repeating(suspects);
        let second = self.run_and_stop(setup, &schedule).await?;
        Ok(vec![mem::take(&mut recorder.run), second.run])
    }
}
