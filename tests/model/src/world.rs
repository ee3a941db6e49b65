//! The complete state of the model: the log's state, the leader's memory, the nodes and the
//! entities.
//!
//! The checker clones a [`World`] for each event. The parts that most events leave alone are shared
//! through `Arc`. `has_mutant` is true only in a test that plants that bug.
//!
//! Each start of an agent has a *boot* number. The *applier* is the one node that may change
//! *entities*, the plugin's configurations in Kong, and only while it has a lease.

use std::sync::Arc;

use crate::apply::apply;
use crate::cluster::{Applier, Cluster, NO_GRANT, UNREGISTERED};
use crate::command::Command;
use crate::invariants::{self, History, Invariant};
use crate::machine::{Machine, Report};
use crate::mask::{EMPTY, Mask, NODES, has, nodes, nodes_where};
use crate::plan::{Inventory, Round};
use crate::setup::{Budget, Mutant, Setup};
use crate::spec::node_spec;

const FIRST_BOOT: u8 = 1;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct World {
    /// The state after the whole log, all of which the leader has applied.
    pub cluster: Arc<Cluster>,
    /// The agents' latest reports, which only the leader has.
    pub inventory: Arc<Inventory>,
    pub deposed: Option<Arc<Deposed>>,
    /// Proposals that are not committed yet.
    pub delayed: Vec<Command>,
    pub machines: [Machine; NODES],
    /// Plugin entities in the group's store.
    pub entities: Mask,
    /// How many requests users have made so far.
    pub requests_made: usize,
    pub budget: Budget,
    pub history: History,
}

/// A former leader that does not know that it was replaced, with what it last knew.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Deposed {
    pub cluster: Arc<Cluster>,
    pub inventory: Arc<Inventory>,
}

impl World {
    /// The first state: each member has registered, matches its spec, and has reported that.
    pub fn new(setup: &Setup) -> Self {
        let boots = std::array::from_fn(|node| {
            if has(setup.initial_nodes, node) {
                FIRST_BOOT
            } else {
                UNREGISTERED
            }
        });
        let cluster = Cluster {
            generation: 1,
            admins: setup.admins,
            boots,
            gone: EMPTY,
            leaving: [NO_GRANT; NODES],
            installed: setup.installed,
            idle_grant: 1,
            lock: None,
            operations: Vec::new(),
        };
        let machines = std::array::from_fn(|node| {
            let is_initial_node = has(setup.initial_nodes, node);
            let spec = if is_initial_node {
                node_spec(setup, &cluster, node)
            } else {
                Default::default()
            };
            let mut machine = Machine::at_rest(is_initial_node && setup.installed, spec);
            machine.boot = FIRST_BOOT;
            machine.report_in_flight = is_initial_node.then(|| machine.report());
            machine
        });
        let reports = std::array::from_fn(|node| machines[node].report_in_flight);
        Self {
            inventory: Arc::new(Inventory {
                reports,
                scanned: false,
            }),
            cluster: Arc::new(cluster),
            deposed: None,
            delayed: Vec::new(),
            machines,
            entities: setup.entities,
            requests_made: 0,
            budget: setup.budget,
            history: History::default(),
        }
    }

    /// Applies a command unless its guards reject it, sends the new specs, and checks the
    /// invariants. Returns whether the command changed the state.
    pub fn commit(&mut self, setup: &Setup, command: &Command) -> bool {
        let mut cluster = Cluster::clone(&self.cluster);
        if apply(setup, &mut cluster, command).is_err() {
            return false;
        }
        let before = std::mem::replace(&mut self.cluster, Arc::new(cluster));
        // Only the bug `FenceByArrival` sets `scanned`; see `store_report`. It means that a scan
        // has arrived since a node last completed a step, so such a completion resets it.
        if matches!(command, Command::Settle { .. }) && self.inventory.scanned {
            Arc::make_mut(&mut self.inventory).scanned = false;
        }
        for node in nodes(self.cluster.registered()) {
            let spec = node_spec(setup, &self.cluster, node);
            self.machines[node].send(spec);
        }
        invariants::check_command(self, &before, command);
        *self.cluster != *before
    }

    /// The leader's next proposal.
    pub fn plan(&self, setup: &Setup) -> Option<Command> {
        let cluster = &*self.cluster;
        let inventory = &*self.inventory;
        Round {
            setup,
            cluster,
            inventory,
            expired_leases: self.expired_leases(),
        }
        .plan()
    }

    /// The former leader's next proposal.
    pub fn stale_plan(&self, setup: &Setup) -> Option<Command> {
        let Deposed { cluster, inventory } = &**self.deposed.as_ref()?;
        Round {
            setup,
            cluster,
            inventory,
            expired_leases: self.expired_leases(),
        }
        .plan()
    }

    /// The nodes without a lease.
    fn expired_leases(&self) -> Mask {
        nodes_where(|node| !self.machines[node].has_lease)
    }

    /// Delivers the node's newest report to the leader, or with `from_former_boot` one from before
    /// its agent's last restart. The leader registers a new start, grants the lease, and stores the
    /// report. Returns whether any of that changed the state.
    pub fn deliver_report(&mut self, setup: &Setup, node: usize, from_former_boot: bool) -> bool {
        let machine = &self.machines[node];
        let report = if from_former_boot {
            machine.stale_report_in_flight
        } else {
            machine.report_in_flight
        };
        let Some(report) = report else {
            return false;
        };
        let accepts_any_boot = setup.has_mutant(Mutant::NoIncarnationCheck);
        let known_boot = self.cluster.boots[node];
        let is_unregistered = known_boot == UNREGISTERED;
        if (is_unregistered || report.boot < known_boot) && !accepts_any_boot {
            return false;
        }

        let mut changed = false;
        // The first report after a restart registers the new start.
        if report.boot != known_boot {
            changed |= self.commit(
                setup,
                &Command::Register {
                    node,
                    boot: report.boot,
                },
            );
            if !accepts_any_boot {
                // From now on the leader ignores older reports.
                self.machines[node].stale_report_in_flight = None;
            }
        }
        if !self.machines[node].has_lease && self.may_lease(setup, node, &report) {
            self.machines[node].has_lease = true;
            changed = true;
        }
        changed |= self.store_report(setup, node, report);
        changed
    }

    /// Puts a report into the leader's inventory. Returns whether it differs from the last one.
    fn store_report(&mut self, setup: &Setup, node: usize, report: Report) -> bool {
        let former = self.inventory.reports[node];
        if former == Some(report) {
            return false;
        }

        let inventory = Arc::make_mut(&mut self.inventory);
        inventory.reports[node] = Some(report);
        // A removal needs a scan for entities that began after the nodes dropped the plugin. With
        // this bug, the leader accepts any scan that arrives after that.
        if setup.has_mutant(Mutant::FenceByArrival)
            && let Some(scan) = report.task
        {
            let former_scan = former.and_then(|former| former.task);
            // `parity` alternates between consecutive scans.
            let is_new_scan = former_scan
                .is_none_or(|former| former.grant != scan.grant || former.parity != scan.parity);
            inventory.scanned |= is_new_scan;
        }
        true
    }

    /// Whether the node gets a lease. Only the applier does, and only for its newest task.
    fn may_lease(&self, setup: &Setup, node: usize, report: &Report) -> bool {
        let machine = &self.machines[node];
        let task = machine.disk.spec.task;
        let is_current_applier = self.applier().is_some_and(|applier| {
            applier.node == node && task.is_none_or(|task| task.grant == applier.grant)
        });
        report.boot == machine.boot
            && (is_current_applier || setup.has_mutant(Mutant::LeaseOfTheStream))
    }

    pub fn applier(&self) -> Option<Applier> {
        self.cluster
            .running_operation()
            .and_then(|(_, operation)| operation.applier)
    }

    pub fn violates(&self, invariant: Invariant) -> bool {
        self.history.violations & (1 << invariant as u16) != 0
    }
}
