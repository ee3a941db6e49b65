//! The agent's decisions, as pure functions. They get the node's spec (its desired state), what
//! the agent has observed, and the time.
//!
//! May use: `kctl-protocol`, `kctl-kong-config`, `kctl-conf-editor`.
//!
//! | Module | Job |
//! |---|---|
//! | [`reconcile`], [`action`], [`wanted`] | What the agent does next, and which plugins Kong gets |
//! | [`attempts`], [`repairs`] | When it tries again, and when it gives up |
//! | [`ledger_state`], [`next_start`], [`takeovers`] | What it remembers over a restart |
//! | [`managed_settings`], [`migrated_releases`] | Which settings a change may alter, and which plugins it migrates |
//! | [`boot_plan`] | Which plugins a Kong that starts now loads |
//! | [`entity_task`], [`config_task`] | Which plugin configurations it may write |
//! | [`status`], [`traffic`] | What it reports |
//! | [`gateway`] | The traits through which it reaches Kong |
#![deny(clippy::disallowed_methods)]

pub mod action;
pub mod attempts;
pub mod boot_plan;
pub mod config_task;
pub mod entity_task;
pub mod gateway;
pub mod ledger_state;
pub mod managed_settings;
pub mod migrated_releases;
pub mod next_start;
pub mod reconcile;
pub mod repairs;
pub mod status;
pub mod takeovers;
#[cfg(test)]
mod test_spec;
pub mod traffic;
pub mod wanted;
