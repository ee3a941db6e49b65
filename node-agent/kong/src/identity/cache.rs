//! Caches the identity of Kong's master process: its user and its environment variables. Finding
//! them reads `/proc` or asks systemd.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::{IdentitySource, KongIdentity};
use crate::config::KongConfig;
use crate::process::{ProcessId, ProcessTree, supervised};

/// How long an answer about a stopped Kong is reused. Each new one asks systemd.
const VALID_WHILE_DOWN: Duration = Duration::from_secs(1);

/// Caches the identity while the same master runs. It also saves the identity of each new master
/// to disk, so that the agent knows it while Kong is down.
#[derive(Debug, Default)]
pub struct IdentityCache(Mutex<Option<CachedIdentity>>);

#[derive(Debug)]
struct CachedIdentity {
    identity: Arc<KongIdentity>,
    master: Option<ProcessId>,
    found_at: Instant,
}

impl IdentityCache {
    pub fn of(&self, config: &KongConfig, tree: Option<&ProcessTree>) -> Arc<KongIdentity> {
        let master = tree.map(|tree| tree.master);
        let mut cache = self.0.lock();
        if let Some(cached) = &*cache
            && cached.master == master
            && (master.is_some() || cached.found_at.elapsed() <= VALID_WHILE_DOWN)
        {
            return cached.identity.clone();
        }

        let mut identity = Self::find_and_save(config, tree);
        // The file has only some variables. A Kong that the agent restarts must get them all.
        if let Some(cached) = &*cache
            && identity.source == IdentitySource::LastMaster
        {
            identity.variables.extend(cached.identity.variables.clone());
        }
        let identity = Arc::new(identity);
        *cache = Some(CachedIdentity {
            identity: identity.clone(),
            master,
            found_at: Instant::now(),
        });
        identity
    }

    fn find_and_save(config: &KongConfig, tree: Option<&ProcessTree>) -> KongIdentity {
        // If kctl itself starts Kong, Kong inherits kctl's own identity. So while Kong is down,
        // that one applies, and nothing needs to be saved.
        if config.starts_kong || supervised::is_supervised() {
            return tree.map_or_else(KongIdentity::own, KongIdentity::of_master);
        }

        let identity = KongIdentity::find(config.paths(), tree);
        if let Some(tree) = tree {
            config.paths().record_master(&identity, tree);
        }
        identity
    }
}
