//! What the adapter has found out about how Kong is installed and started.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use kctl_conf_editor::dialect::Dialect;
use kctl_kong::conf::effective::EnvironmentCache;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::conf::targets::KnownTargets;
use kctl_kong::config::KongConfig;
use kctl_kong::identity::{Identity, IdentityCache};
use kctl_kong::process::ProcessTree;
use kctl_kong::process::working_directory::WorkingDirCache;
use kctl_protocol::spec::Failure;
use parking_lot::{Mutex, MutexGuard};

use super::version_answer::{Stamped, VersionAnswer};

#[derive(Debug)]
pub(crate) struct InstallationState {
    identity: IdentityCache,
    working_dir: WorkingDirCache,
    environment: EnvironmentCache,
    /// The settings in `.kong_env`, with a hash of that file's metadata (its *stamp*).
    prepared: Mutex<Option<Stamped<Arc<KongEnv>>>>,
    /// The cached result of `kong version`.
    version_answer: Mutex<Option<VersionAnswer>>,
    /// The targets of the symbolic links among Kong's files.
    targets: KnownTargets,
}

impl InstallationState {
    /// Reads the links' known targets from `state_dir`. Everything else starts empty.
    pub(crate) fn open(state_dir: &Path) -> Self {
        Self {
            identity: IdentityCache::default(),
            working_dir: WorkingDirCache::default(),
            environment: EnvironmentCache::default(),
            prepared: Mutex::default(),
            version_answer: Mutex::default(),
            targets: KnownTargets::open(state_dir),
        }
    }

    /// The `KONG_*` variables that Kong's commands need to render the running settings.
    pub(crate) fn environment(&self) -> &EnvironmentCache {
        &self.environment
    }

    /// Where the symbolic links to kong.conf and to the declarative file lead.
    pub(crate) fn targets(&self) -> &KnownTargets {
        &self.targets
    }

    /// The user and the variables of Kong's master. `tree` is `None` while Kong is down.
    pub(super) fn identity(
        &self,
        config: &KongConfig,
        tree: Option<&ProcessTree>,
    ) -> Arc<Identity> {
        self.identity.of(config, tree)
    }

    pub(super) fn working_dir(&self, prefix: &Path) -> PathBuf {
        self.working_dir.of(prefix)
    }

    pub(super) fn version_answer(&self) -> MutexGuard<'_, Option<VersionAnswer>> {
        self.version_answer.lock()
    }

    /// The settings that `kong prepare` wrote. Calls `read` only if Kong's version or the file's
    /// `stamp` has changed.
    pub(super) fn get_or_read_prepared(
        &self,
        stamp: u64,
        dialect: &Dialect,
        read: impl FnOnce() -> Result<KongEnv, Failure>,
    ) -> Result<Arc<KongEnv>, Failure> {
        let mut cache = self.prepared.lock();
        if let Some(cached) = cache.as_ref()
            && cached.stamp == stamp
            && cached.value.dialect == *dialect
        {
            return Ok(cached.value.clone());
        }

        // Clear the outdated entry first, in case the file cannot be read.
        *cache = None;
        let prepared = Arc::new(read()?);
        *cache = Some(Stamped {
            stamp,
            value: prepared.clone(),
        });
        Ok(prepared)
    }
}
