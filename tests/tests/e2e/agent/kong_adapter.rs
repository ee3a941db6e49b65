//! The agent's adapter to Kong: edits, preflights, reloads, verification and rollbacks on a running Kong, checked from
//! outside.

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

use kctl_node_agent::gateway::ConfigChecks;

/// For a preflight that checks no configurations.
const NO_CONFIGS: &ConfigChecks = &ConfigChecks::new();
