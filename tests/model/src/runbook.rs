//! Expands a request into the steps of an operation, as the product's runbook does.
//!
//! Users can create entities through any node whose Admin API knows the plugin. So these nodes
//! enable it last and disable it first.

use crate::cluster::{Cluster, Kind, Operation, Step, StepKind};
use crate::mask::{EMPTY, Mask};
use crate::setup::{Mutant, Setup};

/// When the nodes with an Admin API change.
#[derive(Clone, Copy)]
enum Order {
    AdminsFirst,
    AdminsLast,
}

/// The steps of a new operation on all nodes that stay in the group.
pub fn expand(setup: &Setup, cluster: &Cluster, kind: Kind) -> Vec<Step> {
    let nodes = cluster.staying();
    match kind {
        Kind::Install => {
            let mut steps = vec![Step::new(StepKind::Stage, nodes)];
            steps.extend(waves(cluster, StepKind::Enable, nodes, Order::AdminsLast));
            steps
        }
        Kind::Remove => removal_steps(setup, cluster, nodes),
    }
}

fn removal_steps(setup: &Setup, cluster: &Cluster, nodes: Mask) -> Vec<Step> {
    let order = if setup.has_mutant(Mutant::DisableOrderReversed) {
        Order::AdminsLast
    } else {
        Order::AdminsFirst
    };
    // `Detach` has no nodes, because the applier performs it.
    let mut steps = vec![Step::new(StepKind::Detach, EMPTY)];
    steps.extend(waves(cluster, StepKind::Disable, nodes, order));
    steps.push(Step::new(StepKind::Purge, nodes));
    steps
}

/// One step for the nodes with an Admin API and one for the others, unless it would be empty.
fn waves(
    cluster: &Cluster,
    kind: StepKind,
    nodes: Mask,
    order: Order,
) -> impl Iterator<Item = Step> {
    let admins = nodes & cluster.admins;
    let others = nodes & !admins;
    let waves = match order {
        Order::AdminsFirst => [admins, others],
        Order::AdminsLast => [others, admins],
    };
    waves
        .into_iter()
        .filter(|wave| *wave != EMPTY)
        .map(move |wave| Step::new(kind, wave))
}

/// All steps again, because an entity appeared after the detach barrier.
pub fn detach_again(setup: &Setup, cluster: &Cluster, operation: &Operation) -> Vec<Step> {
    let former_members = operation.members() & cluster.registered();
    removal_steps(setup, cluster, former_members | cluster.staying())
}

/// The steps that restore the former state, in the reverse order of the changes.
pub fn rollback(cluster: &Cluster, operation: &Operation) -> Vec<Step> {
    let staying = cluster.staying();
    let mut steps = Vec::new();
    match operation.kind {
        Kind::Install => {
            let enabled = operation.dispatched_in(&[StepKind::Enable]) & staying;
            let staged = operation.dispatched_in(&[StepKind::Stage, StepKind::Enable]) & staying;
            if enabled != EMPTY {
                steps.push(Step::new(StepKind::Restore, enabled));
            }
            steps.push(Step::new(StepKind::Unstage, staged));
        }
        Kind::Remove if operation.is_untouched() => {}
        Kind::Remove => {
            let disabled = operation.dispatched_in(&[StepKind::Disable]) & staying;
            steps.extend(waves(
                cluster,
                StepKind::Restore,
                disabled,
                Order::AdminsLast,
            ));
            steps.push(Step::new(StepKind::Reattach, EMPTY));
        }
    }
    steps
}
