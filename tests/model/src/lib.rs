//! A model of how a plugin is installed, removed and restored, for a model checker that tries every order of events.
//!
//! ```text
//! setup     initial state, number of faults of each kind, planted bug
//! cluster   the replicated state · command → apply · spec: what a node should have · runbook: steps of an operation
//! plan      proposals of the leader, and of a former leader that still believes that it leads
//! machine   a node: Kong {directive, workers, old workers}, files, the agent's disk and memory, its messages
//! agent     the agent's smallest steps, between which it can be killed
//! world     the complete state · moves: possible next events · laws: invariants
//! ```
//!
//! The model follows the product but is smaller: one group, one plugin, one release, up to three nodes. It has no
//! clock. Where the product waits for a time (a lease and its margin), the model tries both: the time has passed, or
//! not. Preflights, waves by percentage, pauses, excuses and drift are left out.
//!
//! Two models stand apart: [`configs`], how plugin configurations get into Kong, and [`ephemeral`], nodes that come and go.
//!
//! A planted bug ([`setup::Mutant`]) leaves out one guard.

pub mod agent;
pub mod apply;
pub mod check;
pub mod cluster;
pub mod command;
pub mod configs;
pub mod ephemeral;
pub mod laws;
pub mod machine;
pub mod mask;
pub mod moves;
pub mod plan;
pub mod runbook;
pub mod scenario;
pub mod setup;
pub mod spec;
pub mod world;
