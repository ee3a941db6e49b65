//! Reads the entities of a running Kong without an agent and without the Admin API.

use std::path::Path;

use kctl_kong_config::declarative;
use kctl_router::entities::{EntityKind, EntityStore};

use super::{config_cache, declarative_plugins};
use crate::conf::kong_env::KongEnv;
use crate::process::{ProcessTree, working_directory};

/// Returns at least these `kinds`, by workspace: from a data plane's cache, or else from the
/// declarative file.
pub fn read(prefix: &Path, prepared: &KongEnv, kinds: &[EntityKind]) -> Option<Vec<EntityStore>> {
    config_cache::read_workspaces(prefix, prepared, kinds).or_else(|| {
        let path = working_directory::of(prefix).join(prepared.get("declarative_config")?);
        let text = declarative_plugins::read_text(&path, &ProcessTree::of(prefix)?.rights).ok()?;
        Some(vec![EntityStore::from_declarative(
            &declarative::read(&text).ok()?,
        )])
    })
}
