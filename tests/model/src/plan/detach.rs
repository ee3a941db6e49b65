//! Plans the work on entities during a removal in the model.
//!
//! One node, the *applier*, scans for entities under a lease. The leader records the entities that
//! it finds, and the applier then deletes them. An entity that appears later makes the removal
//! detach again. After an abort, the applier re-creates the recorded entities.
//!
//! An *entity* is a configuration of the plugin in Kong. A *grant* identifies the applier's present
//! task, and only a scan under that grant counts. A [`Mask`] is a bit set.
//!
//! A removal deletes the entities (`Detach`), unloads the plugin (`Disable`), and deletes its files
//! (`Purge`). A *barrier* is the check that ends a step. A [`Mutant`] is a bug that a test plants.

use super::{Next, Round};
use crate::cluster::{NO_GRANT, Operation, Phase, Step, StepKind};
use crate::command::Command;
use crate::machine::TaskReport;
use crate::mask::{EMPTY, Mask, bit, is_subset, nodes, without};
use crate::runbook;
use crate::setup::Mutant;

/// Number of consecutive complete scans that must have the same result.
pub const REQUIRED_CLEAN_SCANS: u8 = 2;

impl Round<'_> {
    /// Makes sure that there is an applier, and returns to detaching if an entity appears after
    /// that barrier.
    pub(super) fn plan_entity_work(&self, id: usize, operation: &Operation, step: &Step) -> Next {
        let needs_scans = match step.kind {
            StepKind::Detach | StepKind::Disable | StepKind::Purge => !operation.is_irreversible(),
            StepKind::Reattach => true,
            _ => false,
        };
        if !needs_scans {
            return Next::Continue;
        }
        match self.plan_applier(id, operation, step) {
            Next::Continue => {}
            other => return other,
        }

        let found = self.latest_scan(operation).map_or(EMPTY, |task| task.found);
        let is_after_detach = matches!(step.kind, StepKind::Disable | StepKind::Purge);
        let must_detach_again =
            is_after_detach && found != EMPTY && operation.phase == Phase::Progressing;
        if !must_detach_again {
            return Next::Continue;
        }
        let steps = runbook::detach_again(self.setup, self.cluster, operation);
        Next::Propose(Command::Reroute {
            operation: id,
            from: operation.cursor,
            is_rollback: false,
            steps,
        })
    }

    /// Assigns an applier if there is none, or if the current one is unreachable.
    fn plan_applier(&self, id: usize, operation: &Operation, step: &Step) -> Next {
        let former = operation.applier.map_or(NO_GRANT, |applier| applier.grant);
        let assign = |node| {
            Next::Propose(Command::Assign {
                operation: id,
                node,
                former,
            })
        };

        match operation.applier {
            Some(applier) if self.can_be_applier(applier.node) => {
                let is_about_to_reattach = step.kind == StepKind::Reattach && step.is_pending();
                if !is_about_to_reattach {
                    return Next::Continue;
                }
                // A former applier with a lease would delete the entities that are restored.
                let former_appliers = without(operation.appliers, bit(applier.node));
                if self.may_hold_lease(former_appliers) {
                    return Next::Wait;
                }
                // Assigning the same node again starts the step.
                assign(applier.node)
            }
            // The applier is unreachable, but may still be writing.
            Some(applier) if self.may_hold_lease(bit(applier.node)) => Next::Wait,
            _ => nodes(self.cluster.admins)
                .find(|node| self.can_be_applier(*node))
                .map_or(Next::Wait, assign),
        }
    }

    fn can_be_applier(&self, node: usize) -> bool {
        self.cluster.is_admin(node) && self.inventory.reports[node].is_some()
    }

    /// Whether the lease of any of these nodes may still last.
    fn may_hold_lease(&self, nodes: Mask) -> bool {
        !is_subset(nodes, self.expired_leases) && !self.setup.has_mutant(Mutant::LeaseIgnored)
    }

    /// The applier's answer to its present grant.
    fn latest_scan(&self, operation: &Operation) -> Option<TaskReport> {
        let applier = operation.applier?;
        self.current_report(applier.node)?
            .task
            .filter(|scan| scan.grant == applier.grant)
    }

    /// Records new entities. Passes the detach barrier after two scans that found none.
    pub(super) fn plan_detach(&self, id: usize, operation: &Operation) -> Option<Command> {
        let task = self.latest_scan(operation)?;
        let entities = without(task.found, operation.recorded);
        if entities != EMPTY {
            return Some(Command::Record {
                operation: id,
                step: operation.cursor,
                entities,
            });
        }
        (task.clean_scans >= REQUIRED_CLEAN_SCANS).then_some(Command::Advance {
            operation: id,
            from: operation.cursor,
        })
    }

    /// Passes the barrier after two scans that found every recorded id.
    pub(super) fn plan_reattach(&self, id: usize, operation: &Operation) -> Option<Command> {
        let task = self.latest_scan(operation)?;
        (task.clean_scans >= REQUIRED_CLEAN_SCANS).then_some(Command::Advance {
            operation: id,
            from: operation.cursor,
        })
    }

    /// Whether a scan found no entity, and began after the leader recorded the latest result
    /// (*verdict*) of a node. Until then, that node could still have accepted a new entity.
    pub(super) fn has_fresh_empty_scan(&self, operation: &Operation) -> bool {
        // This planted bug only requires that the scan's result has arrived since that verdict.
        if self.setup.has_mutant(Mutant::FenceByArrival) && !self.inventory.scanned {
            return false;
        }
        // The last verdict renewed the applier's grant, so any scan under that grant is fresh.
        self.latest_scan(operation)
            .is_some_and(|task| task.found == EMPTY)
    }
}
