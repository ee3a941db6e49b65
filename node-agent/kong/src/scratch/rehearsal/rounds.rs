//! Decides in which order a rehearsal sends its requests to one Kong.
//!
//! 1. Every planned request, once in each round.
//! 2. The bypasses: a request that another plugin has answered goes again without that plugin.
//! 3. The variants, which are planned requests with edited inputs. Then, many times, the suspects:
//!    the requests whose results differ before and after the change. That shows whether they also
//!    vary without it.
//!
//! A stub answers for the services that plugins call, such as an authorization server. Step 3 runs
//! once for each [`Stage`] of its answers: refusals first, approvals last. Plugins cache answers,
//! so an earlier approval could let a request pass that the stub is meant to deny.
//!
//! A hang, a crash or the time limit ends the run early.

use std::collections::BTreeSet;
use std::time::Duration;

use kctl_rehearsal::plan::RehearsalPlan;
use kctl_rehearsal::run::EarlyEnd;
use kctl_rehearsal::stubs::Stage;

use super::recorder::{Deadline, RunRecorder};

/// The time in which the requests of rounds and bypasses may begin.
const ROUNDS_LIMIT: Duration = Duration::from_secs(15);
/// The time for the variants. An earlier run (`exploration`) has made and sent them within its own
/// limit. Twice that limit lets this run reach all of them.
const VARIANTS_LIMIT: Duration = super::exploration::TIME_LIMIT.saturating_mul(2);
const MAX_REPEATS: usize = 100;
/// Fewer repeats for a change of configurations, which nearly always has suspects.
const QUICK_REPEATS: usize = 40;
/// The repeats of each stage get this much time.
const REPEATS_LIMIT: Duration = Duration::from_secs(1);

/// What to send to one Kong. The lists have positions in `plan.requests`.
#[derive(Clone)]
pub struct SendSchedule<'a> {
    plan: &'a RehearsalPlan,
    /// How many times each of `planned` is sent.
    rounds: usize,
    /// The requests that are no variants.
    planned: Vec<usize>,
    variants: Vec<usize>,
    /// The suspects, each as often as it is repeated.
    repeats: Vec<usize>,
}

impl<'a> SendSchedule<'a> {
    pub fn new(plan: &'a RehearsalPlan, rounds: usize) -> Self {
        let (planned, variants): (Vec<usize>, Vec<usize>) =
            (0..plan.requests.len()).partition(|index| plan.requests[*index].variant.is_none());
        Self {
            plan,
            rounds,
            planned,
            variants,
            repeats: Vec::new(),
        }
    }

    /// Only repeats of `suspects`, for a Kong that has had the whole plan.
    pub fn of_repeats(plan: &'a RehearsalPlan, suspects: &BTreeSet<usize>) -> Self {
        Self {
            plan,
            rounds: 0,
            planned: Vec::new(),
            variants: Vec::new(),
            repeats: list_repeats(plan, suspects, QUICK_REPEATS),
        }
    }

    /// Drops the variants after the last of `suspects`. They cannot have caused its result.
    pub fn ending_with(mut self, suspects: &BTreeSet<usize>) -> Self {
        self.variants
            .retain(|index| suspects.last().is_some_and(|last| index <= last));
        self
    }

    /// The same schedule, with repeats of `suspects`. They take turns until there are
    /// [`MAX_REPEATS`].
    pub fn repeating(&self, suspects: &BTreeSet<usize>) -> Self {
        Self {
            repeats: list_repeats(self.plan, suspects, MAX_REPEATS),
            ..self.clone()
        }
    }

    pub async fn send_to(&self, recorder: &mut RunRecorder) -> Result<(), EarlyEnd> {
        let deadline = Deadline::after(ROUNDS_LIMIT);
        for index in self.order_rounds() {
            recorder.send(self.plan, index, deadline).await?;
        }
        for index in &self.planned {
            recorder.add_bypasses(self.plan, *index, deadline).await?;
        }

        let deadline = Deadline::after(VARIANTS_LIMIT);
        for stage in Stage::ALL {
            self.send_stage(recorder, &self.variants, stage, deadline)
                .await?;
            // The run keeps the repeats that fit into the time, and is complete without the others.
            let repeats_deadline = Deadline::after(REPEATS_LIMIT);
            let _ended_early = self
                .send_stage(recorder, &self.repeats, stage, repeats_deadline)
                .await;
        }
        Ok(())
    }

    /// The positions of the requests of all rounds. Requests that kctl authenticates as a consumer
    /// come last: a difference in them only warns, so they matter least if time runs out.
    fn order_rounds(&self) -> Vec<usize> {
        let (anonymous, of_consumers): (Vec<usize>, Vec<usize>) = self
            .planned
            .iter()
            .copied()
            .partition(|index| self.plan.requests[*index].consumer_id().is_none());
        [
            anonymous.repeat(self.rounds),
            of_consumers.repeat(self.rounds),
        ]
        .concat()
    }

    /// Sends those of `positions` that belong to `stage`.
    async fn send_stage(
        &self,
        recorder: &mut RunRecorder,
        positions: &[usize],
        stage: Stage,
        deadline: Deadline,
    ) -> Result<(), EarlyEnd> {
        for &index in positions {
            if self.plan.requests[index].stubs.service.stage() == stage {
                recorder
                    .send_with_bypass(self.plan, index, deadline)
                    .await?;
            }
        }
        Ok(())
    }
}

/// Cycles through `suspects` for `count` requests. Skips those of a series, which is a sequence
/// for a plugin that keeps state: one of its requests means nothing without the others.
fn list_repeats(plan: &RehearsalPlan, suspects: &BTreeSet<usize>, count: usize) -> Vec<usize> {
    let single = suspects
        .iter()
        .filter(|index| plan.requests[**index].series().is_none());
    single.copied().cycle().take(count).collect()
}
