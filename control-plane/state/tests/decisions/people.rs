//! Lets the tests intervene in the [`World`]'s running operation, as people do. Contains no tests.

use std::collections::BTreeMap;

use kctl_rollout::runbook;
use kctl_state::state::Command;
use kctl_state::state::operation::{
    Intervention, OnFailure, OperationKind, Phase, Policy, RequestKey, StepKind,
};
use rand::RngExt as _;

use crate::world::{World, node};

/// How often each kind of random action was accepted, by its name.
pub type ActionCounts = BTreeMap<&'static str, usize>;

impl World {
    /// Proposes the intervention, and checks that repeating it is harmless. The error is the code
    /// of the rejection.
    pub fn intervene(&mut self, what: Intervention) -> Result<(), String> {
        // Each request needs an id of its own, or it would count as a retry.
        let accepted = self.operation().interventions.notes.len();
        let id = format!(
            "request-{accepted}-{}",
            self.now.0 * 1000 + self.rng.random_range(0..1000)
        );
        let request = RequestKey {
            id,
            body: format!("{what:?}"),
        };
        let operation = self.current.clone();
        let command = Command::Intervene {
            operation,
            request,
            reason: "because".into(),
            what,
        };

        let outcome = self.try_propose(command.clone());
        if outcome.is_ok() {
            // A retry of the request is recognised and changes nothing but the clock.
            let before = self.state.clone();
            self.try_propose(command).unwrap();
            assert_eq!(self.state, before, "seed {}", self.seed);
        }
        outcome
    }

    pub fn pause(&mut self) -> Result<(), String> {
        self.intervene(Intervention::Pause)
    }

    pub fn resume(&mut self) -> Result<(), String> {
        self.intervene(Intervention::Resume)
    }

    /// Approves the current wave of nodes, so that the operation may go on to the next.
    pub fn promote(&mut self) -> Result<(), String> {
        let step = self.operation().cursor;
        self.intervene(Intervention::Promote { step })
    }

    /// `kctl operation retry --failed-only`.
    pub fn retry_failed(&mut self) -> Result<(), String> {
        self.retry(true)
    }

    pub fn retry_all(&mut self) -> Result<(), String> {
        self.retry(false)
    }

    fn retry(&mut self, failed_only: bool) -> Result<(), String> {
        let from = self.operation().cursor;
        let steps = runbook::retry(self.operation(), failed_only);
        self.intervene(Intervention::Retry { from, steps })
    }

    /// Lets the operation continue without node number `n`.
    pub fn excuse(&mut self, n: usize) -> Result<(), String> {
        self.intervene(Intervention::Excuse { node: node(n) })
    }

    pub fn abort(&mut self) -> Result<(), String> {
        let from = self.operation().cursor;
        let steps = runbook::abort(&self.state, self.operation());
        self.intervene(Intervention::Abort { from, steps })
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.rng.random_range(0..choices.len())].clone()
    }

    /// Draws a policy. A choice that is listed twice is twice as likely.
    pub fn any_policy(&mut self) -> Policy {
        Policy {
            bake_ms: self.pick(&[0, 0, 2_000, 10_000]),
            progress_deadline_ms: self.pick(&[0, 0, 30_000]),
            pause_after: self.pick(&[[].into(), [].into(), [1].into(), [1, 2].into()]),
            on_failure: self.pick(&[OnFailure::Rollback, OnFailure::Pause, OnFailure::Continue]),
            max_failures: self.rng.random_range(0..2),
            stop_after: self.pick(&[None, None, Some(StepKind::Detach), Some(StepKind::Disable)]),
            ..Policy::default()
        }
    }

    /// Runs chaos with random interventions in between, and counts the `accepted` ones.
    pub fn run_chaos_with_interventions(
        &mut self,
        rounds: usize,
        nodes: usize,
        accepted: &mut ActionCounts,
    ) {
        for _ in 0..rounds {
            let node_index = self.rng.random_range(0..nodes);
            let failed_only = self.rng.random_bool(0.5);
            // Each action has a chance of 1 in 90, and a second draw makes the drastic ones rarer.
            // All other rounds only run chaos: a lossy network with random faults.
            let (verb, outcome) = match self.rng.random_range(0..90_usize) {
                0 => ("pause", self.pause()),
                1 => ("resume", self.resume()),
                2 => ("promote", self.promote()),
                3 => ("retry", self.retry(failed_only)),
                4 if self.rng.random_bool(0.2) => ("excuse", self.excuse(node_index)),
                5 if self.rng.random_bool(0.1) => ("abort", self.abort()),
                6 if self.operation().kind != OperationKind::Remove
                    && self.rng.random_bool(0.1) =>
                {
                    self.unload_by_hand(node_index);
                    continue;
                }
                _ => {
                    self.run_chaos(1);
                    continue;
                }
            };
            if outcome.is_ok() {
                *accepted.entry(verb).or_default() += 1;
            }
        }
    }

    /// Continues a paused operation, whatever it waits for.
    pub fn continue_if_paused(&mut self) {
        if self.phase() != Phase::Paused {
            return;
        }
        let outcome = self
            .promote()
            .or_else(|_| self.resume())
            .or_else(|_| self.retry_failed());
        if let Err(code) = outcome {
            panic!(
                "seed {}: nothing helps: {code}: {:#?}",
                self.seed,
                self.operation()
            );
        }
    }
}
