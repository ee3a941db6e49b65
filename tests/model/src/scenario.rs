//! The scenarios that the model checker explores.
//!
//! The number of states grows quickly with each node and fault. So each scenario combines only a
//! few faults, and lists the goals that must be reachable with them. `Done` is a removal that
//! succeeded, and `Compensated` one that was aborted and restored everything.
//!
//! An *entity* is a configuration of the plugin in Kong. A `budget` says how often each fault may
//! happen. The less obvious faults are:
//!
//! - `recreations`: a user creates an entity during the removal.
//! - `depositions`: the leader is replaced without knowing it; `stale` counts its later proposals.
//! - `delayed`: a proposal is committed late, or lost.
//! - `leaves`: a node is asked to leave; with `decommissions`, it is destroyed.
//! - `silences`: a node is unreachable for longer than its lease.

use crate::cluster::Kind;
use crate::mask::{EMPTY, Mask};
use crate::setup::{Budget, Goal, Setup};

// Sets of nodes. Unless a scenario sets `admins`, only node 0 has an Admin API.
const NODE_0: Mask = 0b001;
const NODES_0_1: Mask = 0b011;
const NODES_0_2: Mask = 0b101;
const ALL_THREE: Mask = 0b111;

const ONE_ENTITY: Mask = 0b01;
const TWO_ENTITIES: Mask = 0b11;

const RECREATION_GOALS: &[Goal] = &[Goal::Done, Goal::RecreatedThenDone];
const ABORT_GOALS: &[Goal] = &[Goal::Done, Goal::Aborted, Goal::Compensated];
const LEAVE_GOALS: &[Goal] = &[Goal::Done, Goal::LeftThenDone];
const JOIN_GOALS: &[Goal] = &[Goal::Done, Goal::JoinedThenDone];

const NO_FAULTS: Budget = Budget {
    crashes: 0,
    recreations: 0,
    delayed: 0,
    depositions: 0,
    stale: 0,
    joins: 0,
    decommissions: 0,
    leaves: 0,
    aborts: 0,
    silences: 0,
    failed_proofs: 0,
};

/// A removal from two nodes with one entity.
const REMOVE: Setup = Setup {
    name: "remove",
    admins: NODE_0,
    initial_nodes: NODES_0_1,
    installed: true,
    entities: ONE_ENTITY,
    requests: &[Kind::Remove],
    budget: NO_FAULTS,
    goals: &[Goal::Done],
    mutant: None,
};

const INSTALL: Setup = Setup {
    name: "install",
    installed: false,
    entities: EMPTY,
    requests: &[Kind::Install],
    goals: &[Goal::Installed],
    ..REMOVE
};

/// Small enough for every test run, but large enough to reach each end and to reveal each planted
/// bug.
pub const ALL: &[Setup] = &[
    REMOVE,
    Setup {
        name: "remove, crash",
        budget: Budget {
            crashes: 1,
            ..NO_FAULTS
        },
        ..REMOVE
    },
    Setup {
        name: "remove, two admins",
        admins: NODES_0_2,
        initial_nodes: ALL_THREE,
        ..REMOVE
    },
    Setup {
        name: "re-create",
        budget: Budget {
            recreations: 1,
            ..NO_FAULTS
        },
        goals: RECREATION_GOALS,
        ..REMOVE
    },
    Setup {
        name: "re-create, two admins",
        admins: NODES_0_2,
        initial_nodes: NODES_0_2,
        budget: Budget {
            recreations: 1,
            ..NO_FAULTS
        },
        goals: RECREATION_GOALS,
        ..REMOVE
    },
    Setup {
        name: "re-create, crash",
        budget: Budget {
            recreations: 1,
            crashes: 1,
            ..NO_FAULTS
        },
        goals: RECREATION_GOALS,
        ..REMOVE
    },
    Setup {
        name: "abort",
        budget: Budget {
            aborts: 1,
            ..NO_FAULTS
        },
        goals: ABORT_GOALS,
        ..REMOVE
    },
    Setup {
        name: "abort, re-create",
        initial_nodes: NODE_0,
        budget: Budget {
            aborts: 1,
            recreations: 1,
            ..NO_FAULTS
        },
        goals: &[
            Goal::Done,
            Goal::Aborted,
            Goal::Compensated,
            Goal::RecreatedThenDone,
        ],
        ..REMOVE
    },
    Setup {
        name: "abort, late",
        initial_nodes: NODE_0,
        budget: Budget {
            aborts: 1,
            delayed: 1,
            ..NO_FAULTS
        },
        goals: ABORT_GOALS,
        ..REMOVE
    },
    Setup {
        name: "depose",
        initial_nodes: NODE_0,
        budget: Budget {
            depositions: 1,
            stale: 1,
            delayed: 1,
            ..NO_FAULTS
        },
        ..REMOVE
    },
    Setup {
        name: "depose, abort",
        initial_nodes: NODE_0,
        budget: Budget {
            depositions: 1,
            stale: 1,
            aborts: 1,
            ..NO_FAULTS
        },
        goals: ABORT_GOALS,
        ..REMOVE
    },
    Setup {
        name: "depose, abort, two admins",
        admins: NODES_0_2,
        initial_nodes: NODES_0_2,
        budget: Budget {
            depositions: 1,
            aborts: 1,
            ..NO_FAULTS
        },
        goals: ABORT_GOALS,
        ..REMOVE
    },
    Setup {
        name: "join",
        initial_nodes: NODE_0,
        budget: Budget {
            joins: 1,
            ..NO_FAULTS
        },
        goals: JOIN_GOALS,
        ..REMOVE
    },
    Setup {
        name: "decommission",
        budget: Budget {
            decommissions: 1,
            crashes: 1,
            ..NO_FAULTS
        },
        goals: LEAVE_GOALS,
        ..REMOVE
    },
    Setup {
        name: "leave",
        budget: Budget {
            leaves: 1,
            ..NO_FAULTS
        },
        goals: LEAVE_GOALS,
        ..REMOVE
    },
    Setup {
        name: "leave, two admins",
        admins: NODES_0_2,
        initial_nodes: NODES_0_2,
        budget: Budget {
            leaves: 1,
            ..NO_FAULTS
        },
        goals: LEAVE_GOALS,
        ..REMOVE
    },
    Setup {
        name: "install, leave",
        budget: Budget {
            leaves: 1,
            failed_proofs: 1,
            ..NO_FAULTS
        },
        goals: &[Goal::Installed, Goal::RolledBack, Goal::LeftThenInstalled],
        ..INSTALL
    },
    INSTALL,
    Setup {
        name: "install, faults",
        budget: Budget {
            failed_proofs: 1,
            crashes: 1,
            aborts: 1,
            ..NO_FAULTS
        },
        goals: &[Goal::Installed, Goal::RolledBack, Goal::Aborted],
        ..INSTALL
    },
    Setup {
        name: "install, join",
        initial_nodes: NODE_0,
        budget: Budget {
            joins: 1,
            aborts: 1,
            delayed: 1,
            ..NO_FAULTS
        },
        goals: &[Goal::Installed, Goal::Aborted],
        ..INSTALL
    },
    Setup {
        name: "install, then remove",
        initial_nodes: NODE_0,
        requests: &[Kind::Install, Kind::Remove],
        budget: Budget {
            depositions: 1,
            stale: 1,
            delayed: 1,
            ..NO_FAULTS
        },
        goals: &[Goal::Installed, Goal::Done],
        ..INSTALL
    },
];

/// Further configurations for longer runs, also checked completely.
pub const LARGE: &[Setup] = &[
    Setup {
        name: "leave, abort",
        budget: Budget {
            leaves: 1,
            aborts: 1,
            ..NO_FAULTS
        },
        goals: &[Goal::LeftThenDone, Goal::Aborted, Goal::LeftThenCompensated],
        ..REMOVE
    },
    Setup {
        name: "leave, re-create",
        budget: Budget {
            leaves: 1,
            recreations: 1,
            ..NO_FAULTS
        },
        goals: LEAVE_GOALS,
        ..REMOVE
    },
    Setup {
        name: "leave, crash",
        budget: Budget {
            leaves: 1,
            crashes: 1,
            ..NO_FAULTS
        },
        goals: LEAVE_GOALS,
        ..REMOVE
    },
    Setup {
        name: "join, crash",
        initial_nodes: NODE_0,
        budget: Budget {
            joins: 1,
            crashes: 1,
            ..NO_FAULTS
        },
        goals: JOIN_GOALS,
        ..REMOVE
    },
    Setup {
        name: "abort, silence",
        admins: NODES_0_2,
        initial_nodes: NODES_0_2,
        budget: Budget {
            aborts: 1,
            silences: 1,
            ..NO_FAULTS
        },
        goals: ABORT_GOALS,
        ..REMOVE
    },
    Setup {
        name: "join, re-create",
        admins: NODES_0_1,
        initial_nodes: NODE_0,
        budget: Budget {
            joins: 1,
            recreations: 1,
            ..NO_FAULTS
        },
        goals: &[Goal::Done, Goal::JoinedThenDone, Goal::RecreatedThenDone],
        ..REMOVE
    },
    Setup {
        name: "depose, two nodes",
        budget: Budget {
            depositions: 1,
            stale: 1,
            delayed: 1,
            ..NO_FAULTS
        },
        ..REMOVE
    },
];

/// Configurations that are too large to check completely. Any number of their states can be
/// checked, and no goal has to be reached.
pub const ENDLESS: &[Setup] = &[
    Setup {
        name: "leave, abort, late",
        budget: Budget {
            leaves: 1,
            aborts: 1,
            delayed: 1,
            ..NO_FAULTS
        },
        goals: &[],
        ..REMOVE
    },
    Setup {
        name: "abort, silence, late",
        admins: NODES_0_2,
        initial_nodes: NODES_0_2,
        budget: Budget {
            aborts: 1,
            silences: 1,
            delayed: 1,
            ..NO_FAULTS
        },
        goals: &[],
        ..REMOVE
    },
    Setup {
        name: "everything",
        admins: NODES_0_2,
        entities: TWO_ENTITIES,
        budget: Budget {
            crashes: 1,
            recreations: 1,
            delayed: 1,
            depositions: 1,
            stale: 1,
            joins: 1,
            decommissions: 1,
            leaves: 1,
            aborts: 1,
            silences: 1,
            failed_proofs: 1,
        },
        goals: &[],
        ..REMOVE
    },
];
