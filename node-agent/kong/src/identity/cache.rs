//! Remembers the identity of Kong's master, because finding it reads `/proc` or asks systemd.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::KongIdentity;
use crate::config::KongConfig;
use crate::process::{ProcessId, ProcessTree, supervised};

/// How long an answer about a stopped Kong is reused. Each new one asks systemd.
const VALID_WHILE_DOWN: Duration = Duration::from_secs(1);

/// Caches the identity while the same master runs. It also records each new master for the time
/// when Kong is down.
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

        let identity = Arc::new(Self::find_and_record(config, tree));
        *cache = Some(CachedIdentity {
            identity: identity.clone(),
            master,
            found_at: Instant::now(),
        });
        identity
    }

    fn find_and_record(config: &KongConfig, tree: Option<&ProcessTree>) -> KongIdentity {
        // A process that starts Kong has its user and variables, so it needs no record.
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
