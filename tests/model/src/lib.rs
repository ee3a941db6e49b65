//! A model of how a plugin is installed, removed and restored, for a model checker that tries every
//! order of events.
//!
//! | Module | Content |
//! |---|---|
//! | [`setup`], [`scenario`] | Initial states, the number of faults of each kind, planted bugs |
//! | [`cluster`], [`command`], [`apply`] | The replicated state, and how commands change it |
//! | [`runbook`], [`spec`] | The steps of an operation; what each node should have |
//! | [`plan`] | Proposals of the leader, and of a deposed leader that believes it still leads |
//! | [`machine`] | A node: its Kong, its files, its agent, and its messages in flight |
//! | [`agent`] | The agent's smallest steps, between which it can be killed |
//! | [`world`], [`events`] | The complete state, and the events that can happen next |
//! | [`invariants`], [`check`] | The invariants, and a run of the checker |
//!
//! The model follows the product but is smaller: one group, one plugin, one release, up to three
//! nodes. It has no clock. Where the product waits for a time (a lease and its margin), the model
//! tries both: the time has passed, or not. Preflights, waves by percentage, pauses, excuses and
//! drift are left out.
//!
//! Two models stand apart: [`configs`], how plugin configurations get into Kong, and [`ephemeral`],
//! nodes that come and go.
//!
//! A planted bug ([`setup::Mutant`]) leaves out one guard.
//!
//! May use: no other crate of this workspace.

pub mod agent;
pub mod apply;
pub mod check;
pub mod cluster;
pub mod command;
pub mod configs;
pub mod ephemeral;
pub mod events;
pub mod invariants;
pub mod machine;
pub mod mask;
pub mod plan;
pub mod runbook;
pub mod scenario;
pub mod setup;
pub mod spec;
pub mod world;
