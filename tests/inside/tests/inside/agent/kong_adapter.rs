//! The agent's adapter to Kong: edits, preflights, reloads, verification and rollbacks on a running
//! Kong, checked from outside.
//!
//! Each test starts one Kong (`node`) and calls the adapter (`kong`) directly:
//!
//! - `preflight` tests a list of plugins without touching the running Kong.
//! - `enact` changes the running Kong from one list to another, and rolls back if that fails.
//! - `prove_running` checks that Kong's workers run a list.
//! - `observe` returns what the agent would report about Kong.

mod broken_plugins;
mod configs;
mod enterprise;
mod entities;
mod environments;
mod interrupted;
mod life_cycle;
mod prepared_files;
mod relative_path;
mod restarts;
mod scratch;
mod templates;
mod versions;

use kctl_kong_adapter::Kong;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::{ConfigChecks, PluginListChanges as _, Preflight};
use kctl_reconcile::wanted::WantedPlugins;

/// Runs the preflight in which Kong only parses its configuration and loads the plugins.
async fn parse_preflight(kong: &Kong, wanted: &WantedPlugins) -> Result<(), Failure> {
    kong.preflight(wanted, Preflight::Parse, NO_CONFIGS)
        .await
        .map(drop)
}

/// Runs the preflight that starts a scratch Kong: a second Kong in a temporary prefix.
async fn boot_preflight(kong: &Kong, wanted: &WantedPlugins) -> Result<(), Failure> {
    kong.preflight(wanted, Preflight::Boot, NO_CONFIGS)
        .await
        .map(drop)
}

/// For a preflight that checks no configurations.
const NO_CONFIGS: &ConfigChecks = &ConfigChecks::new();
