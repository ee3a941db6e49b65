//! The agent's adapter to Kong: edits, preflights, reloads, verification and rollbacks on a running Kong, checked from
//! outside.

mod coming;
mod configs;
mod enterprise;
mod entities;
mod interrupted;
mod refused;
mod relative;
mod repointed;
mod restarts;
mod scratch;
mod surroundings;
mod templates;
mod versions;

use kctl_node_agent::gateway::ConfigChecks;

/// For a preflight that checks no configurations.
const NO_CONFIGS: &ConfigChecks = &ConfigChecks::new();
