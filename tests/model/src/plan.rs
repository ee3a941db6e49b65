//! The model's `plan`: the leader's next proposal, from the state that it last saw and the agents'
//! reports.
//!
//! For the current step, the leader dispatches nodes, turns their reports into verdicts, and passes
//! the barrier once every node has one. The module `detach` has the steps that work on *entities*,
//! the plugin's configurations in Kong. One node lists them again and again, in *scans*.
//!
//! An install copies the files (`Stage`) and loads the plugin (`Enable`). A removal deletes the
//! entities (`Detach`), unloads the plugin (`Disable`) and deletes the files (`Purge`). `Unstage`,
//! `Restore` and `Reattach` undo these steps.
//!
//! A dispatch gives a node a *grant*, and only a report with that grant counts. The node is then
//! *acting*, until a verdict *settles* it. A [`Mask`] is a bit set of nodes. `has_mutant` is true
//! only in a test that plants that bug.

mod detach;

pub use detach::REQUIRED_CLEAN_SCANS;

use crate::apply::reroute::final_phase;
use crate::cluster::{Cluster, Kind, Operation, Phase, Step, StepKind};
use crate::command::Command;
use crate::machine::Report;
use crate::mask::{EMPTY, Mask, NODES, insert, lowest, nodes, overlaps, without};
use crate::runbook;
use crate::setup::{Mutant, Setup};

/// The leader's state in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Inventory {
    pub reports: [Option<Report>; NODES],
    /// The result of a scan arrived after the last verdict. Used only for
    /// [`Mutant::FenceByArrival`].
    pub scanned: bool,
}

/// One planning round of one leader.
#[derive(Clone, Copy, Debug)]
pub struct Round<'a> {
    pub setup: &'a Setup,
    pub cluster: &'a Cluster,
    pub inventory: &'a Inventory,
    /// Nodes whose lease has ended by every clock.
    pub expired_leases: Mask,
}

/// The result of a check that comes before the planning of a step.
enum Next {
    Propose(Command),
    Wait,
    /// Nothing to do here, so continue.
    Continue,
}

impl Round<'_> {
    /// Returns at most one command.
    pub fn plan(&self) -> Option<Command> {
        if let Some(node) = nodes(self.cluster.registered()).find(|node| self.has_left(*node)) {
            return Some(Command::Forget { node });
        }
        let (id, operation) = self.cluster.running_operation()?;
        let Some(step) = operation.current_step() else {
            return Some(Command::Finish {
                operation: id,
                phase: final_phase(operation),
            });
        };

        match self.plan_entity_work(id, operation, step) {
            Next::Propose(command) => return Some(command),
            Next::Wait => return None,
            Next::Continue => {}
        }
        match step.kind {
            StepKind::Detach => return self.plan_detach(id, operation),
            StepKind::Reattach => return self.plan_reattach(id, operation),
            _ => {}
        }

        if let Some(verdicts) = self.plan_verdicts(id, operation, step) {
            return Some(verdicts);
        }
        let is_installing =
            operation.kind == Kind::Install && operation.phase == Phase::Progressing;
        if is_installing && step.failed != EMPTY {
            return Some(Command::Reroute {
                operation: id,
                from: operation.cursor,
                is_rollback: true,
                steps: runbook::rollback(self.cluster, operation),
            });
        }
        if step.is_settled() {
            return self.plan_barrier(id, operation, step);
        }
        self.plan_dispatch(id, operation, step)
    }

    /// The node's report, if it comes from the registered start of its agent. Earlier reports prove
    /// nothing.
    pub fn current_report(&self, node: usize) -> Option<&Report> {
        let unchecked = self.setup.has_mutant(Mutant::NoIncarnationCheck);
        let report = self.inventory.reports[node].as_ref()?;
        (report.boot == self.cluster.boots[node] || unchecked).then_some(report)
    }

    /// Whether a leaving node has reported under its last grant that nothing is left.
    fn has_left(&self, node: usize) -> bool {
        if !self.cluster.is_leaving(node) {
            return false;
        }
        let Some(report) = self.report_for_grant(node, self.cluster.leaving[node]) else {
            return false;
        };
        let is_clean = !report.enabled && !report.loaded && !report.listed && !report.has_files;
        is_clean || self.setup.has_mutant(Mutant::ForgottenUnproven)
    }

    fn report_for_grant(&self, node: usize, grant: u8) -> Option<&Report> {
        self.current_report(node)
            .filter(|report| report.grant == grant)
    }

    /// Proposes verdicts on the dispatched nodes that have proved the step, or failed in it.
    fn plan_verdicts(&self, id: usize, operation: &Operation, step: &Step) -> Option<Command> {
        let mut verified = EMPTY;
        let mut failed = EMPTY;
        for node in nodes(step.acting()) {
            let Some(report) = self.report_for_grant(node, step.grants[node]) else {
                continue;
            };
            if self.is_proven(operation.kind, step.kind, report)
                || self.setup.has_mutant(Mutant::AppliedCountsAsVerified)
            {
                insert(&mut verified, node);
            } else if report.failed && !step.kind.must_succeed() {
                insert(&mut failed, node);
            }
        }
        let step = operation.cursor;
        let has_verdicts = verified != EMPTY || failed != EMPTY;
        has_verdicts.then_some(Command::Settle {
            operation: id,
            step,
            verified,
            failed,
        })
    }

    fn plan_barrier(&self, id: usize, operation: &Operation, step: &Step) -> Option<Command> {
        if step.kind == StepKind::Disable && !self.may_end_disable(operation, step) {
            return None;
        }
        Some(Command::Advance {
            operation: id,
            from: operation.cursor,
        })
    }

    /// Whether a `Disable` step may end, once all its nodes are verified.
    ///
    /// A user may create an entity as long as a node with an Admin API has the plugin. So a fresh
    /// scan must find none after the last such node is disabled, and again before files are
    /// deleted. The files must also outlast the old workers, which still use them.
    fn may_end_disable(&self, operation: &Operation, step: &Step) -> bool {
        let Some(next) = operation.steps.get(operation.cursor + 1) else {
            return true;
        };
        let admins = self.cluster.admins;
        let deletes_files_next = next.kind == StepKind::Purge;
        // If all nodes of the step have left, they may have been those with an Admin API.
        let may_have_had_admins = overlaps(step.members, admins) || step.members == EMPTY;
        let disables_last_admin_api = may_have_had_admins && !overlaps(next.members, admins);
        let needs_scan = (deletes_files_next || disables_last_admin_api)
            && !self.setup.has_mutant(Mutant::SkipAdminFence);
        if needs_scan && !self.has_fresh_empty_scan(operation) {
            return false;
        }

        if !deletes_files_next {
            return true;
        }
        let disabled_nodes =
            operation.dispatched_in(&[StepKind::Disable]) & self.cluster.registered();
        nodes(disabled_nodes).all(|node| self.have_old_workers_exited(node))
    }

    fn have_old_workers_exited(&self, node: usize) -> bool {
        self.current_report(node).is_some_and(|report| {
            !report.old_workers || self.setup.has_mutant(Mutant::OldWorkersIgnored)
        })
    }

    /// Dispatches nodes; for a reload only one at a time. A node that gave up in a step that must
    /// succeed tries again.
    fn plan_dispatch(&self, id: usize, operation: &Operation, step: &Step) -> Option<Command> {
        let waiting = without(step.unsettled(), step.dispatched());
        let mut selected = if !step.kind.reloads() {
            waiting
        } else if step.acting() == EMPTY {
            lowest(waiting)
        } else {
            EMPTY
        };
        if step.kind.must_succeed() {
            for node in nodes(step.acting()) {
                let report = self.report_for_grant(node, step.grants[node]);
                if report.is_some_and(|report| report.failed) {
                    insert(&mut selected, node);
                }
            }
        }
        (selected != EMPTY).then_some(Command::Dispatch {
            operation: id,
            step: operation.cursor,
            nodes: selected,
        })
    }

    /// Whether a report shows that its node has completed a step.
    fn is_proven(&self, kind: Kind, step: StepKind, report: &Report) -> bool {
        // While Kong's configuration lists the plugin, the next reload would load it again.
        let listed = report.listed && !self.setup.has_mutant(Mutant::ListedCountsAsGone);
        let is_unloaded = !report.enabled && !report.loaded && !listed;
        match step {
            StepKind::Stage => report.has_files,
            StepKind::Enable => report.enabled,
            StepKind::Restore if kind == Kind::Remove => report.enabled,
            StepKind::Disable | StepKind::Restore => is_unloaded,
            StepKind::Purge | StepKind::Unstage => is_unloaded && !report.has_files,
            StepKind::Detach | StepKind::Reattach => false,
        }
    }
}
