//! Discovers plugins on the node that the control plane does not know.
//!
//! The agent lists them in its status, and packs one as a release when the cluster adopts it. It
//! never changes their files.
//!
//! `record` is the content of the ledger, the agent's state file. Its `proven` list has the
//! releases that kctl has installed and has seen Kong run.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher as _};
use std::path::{Path, PathBuf};

use kctl_host::disk::io_failure;
use kctl_net::blob::Blob;
use kctl_package::{Package, go, hash_tree};
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, FoundPlugin, ReleaseRef};
use kctl_reconcile::gateway::KongObservation;
use kctl_reconcile::ledger_state::LedgerState;

use super::integrity::hash_metadata;
use super::stage::{read_files, with_version};
use super::{Packages, path_method};

/// Saves hashing the files of each discovered plugin on every turn of the agent's loop.
pub(super) type DiscoveryCache = BTreeMap<PluginName, CachedDigest>;

#[derive(Debug)]
pub(super) struct CachedDigest {
    dir: PathBuf,
    /// The hash of the files' metadata when the digest was computed.
    metadata_hash: u64,
    digest: Option<Digest>,
}

impl Packages {
    /// Plugins that the node lists or has loaded, but that are neither bundled with Kong nor known
    /// to the control plane. Others installed them, or kctl did: with `--local`, or before the
    /// cluster was restored from an older backup.
    pub fn discover(&self, kong: &KongObservation, record: &LedgerState) -> Vec<FoundPlugin> {
        let names = list_unknown_plugins(kong, record);
        let mut cache = self.discovery_cache.lock();
        cache.retain(|plugin, _| names.contains(plugin));
        names
            .into_iter()
            .map(|plugin| match record.proven.listed.get(&plugin) {
                Some(release) => {
                    let is_loaded = kong.has_loaded(plugin.as_str());
                    self.describe_own_plugin(plugin, release, is_loaded)
                }
                None => describe_foreign_plugin(plugin, kong, &mut cache),
            })
            .collect()
    }

    /// Describes a plugin that kctl itself has installed, from its release in the ledger.
    pub fn describe_own_plugin(
        &self,
        plugin: PluginName,
        release: &ReleaseRef,
        is_loaded: bool,
    ) -> FoundPlugin {
        let dir = self.placed_dir(&plugin, &release.placement());
        // The status shows the version that Kong runs, so it is empty for a plugin that is not
        // loaded.
        let version = if is_loaded {
            release.version.clone()
        } else {
            String::new()
        };
        FoundPlugin {
            plugin,
            version,
            digest: Some(release.digest),
            dir: dir.map(|dir| dir.display().to_string()).unwrap_or_default(),
            loaded: is_loaded,
            placed: Some(release.method.clone()),
            external: false,
            server: None,
            set_nginx: release.set_nginx,
        }
    }

    /// Packs a discovered plugin, and makes its artifact.
    ///
    /// # Errors
    /// `PATH_DIFFERS` if its files changed since, and those of [`Package::new`] and
    /// [`build_go_artifact`].
    pub fn build_artifact(&self, found: &FoundPlugin) -> Result<(Package, Blob), Failure> {
        let plugin = &found.plugin;
        // `placed` has the install method if kctl has installed the plugin.
        let (Some(method), Some(digest)) = (&found.placed, found.digest) else {
            return pack_foreign_plugin(found).map(with_artifact);
        };
        let release = ReleaseRef::new(&found.version, digest).with_method(method.clone());
        if !self.is_in_go(plugin, &release.placement()) {
            return self.repack(plugin, &release).map(with_artifact);
        }

        // Executables are too large for memory. So write the artifact to a file first, and read the
        // package from it without their content.
        let dir = self.staged_dir(plugin, &release.placement());
        let artifact = build_go_artifact(&dir, plugin, &self.staging_dir())?;
        let package = Package::outline(artifact.reader())?;
        Ok((with_version(package, &found.version), artifact))
    }
}

fn with_artifact(package: Package) -> (Package, Blob) {
    let artifact = package.to_artifact().into();
    (package, artifact)
}

fn pack_foreign_plugin(found: &FoundPlugin) -> Result<Package, Failure> {
    const CHANGED: &str = "the files have changed since they were found";
    let dir = Path::new(&found.dir);
    let differs = |why: &str| Failure::new(Code::PATH_DIFFERS, format!("{}: {why}", found.dir));
    let (digest, files) = hash_tree(dir, &found.plugin).map_err(|e| differs(&e.to_string()))?;
    if Some(digest) != found.digest {
        return Err(differs(CHANGED));
    }

    let contents = read_files(dir, files).map_err(|e| differs(&e.to_string()))?;
    let package = Package::new(found.plugin.clone(), contents)?;
    // The files may have changed between hashing and reading.
    if package.digest() != digest {
        return Err(differs(CHANGED));
    }
    Ok(with_version(package, &found.version))
}

/// The plugins that Kong lists or has loaded, except bundled ones and those of the cluster.
fn list_unknown_plugins(kong: &KongObservation, record: &LedgerState) -> BTreeSet<PluginName> {
    let in_kong_conf = kong.conf_plugins.iter().flatten();
    let in_last_kong_prepare = kong.prepared_plugins.iter().flatten();
    let in_running_kong = kong.loaded.iter().flatten().map(|(name, _version)| name);
    in_kong_conf
        .chain(in_last_kong_prepare)
        .chain(in_running_kong)
        .filter(|name| !kong.dialect.bundles(name))
        .filter_map(|name| PluginName::parse(name).ok())
        .filter(|name| !is_known_to_cluster(name, record))
        .collect()
}

/// Whether the plugin is on the node because the cluster wants it.
fn is_known_to_cluster(plugin: &PluginName, record: &LedgerState) -> bool {
    let is_proven = record.proven.listed.contains_key(plugin);
    // The spec is the desired state from the cluster. Until one arrives, trust the ledger.
    let Some(spec) = &record.spec else {
        return is_proven;
    };
    let Some(plugin_spec) = spec.plugins.get(plugin) else {
        return false;
    };
    // If kctl enabled the plugin just before Kong's start, it has not seen Kong run it yet.
    let has_added_to_kong_conf = record.managed.contains(plugin);
    let awaits_proof = has_added_to_kong_conf && plugin_spec.enabled.is_some();
    is_proven || awaits_proof
}

/// Describes a plugin that others have installed, from its files on Kong's Lua path.
fn describe_foreign_plugin(
    plugin: PluginName,
    kong: &KongObservation,
    cache: &mut DiscoveryCache,
) -> FoundPlugin {
    let is_loaded = kong.has_loaded(plugin.as_str());
    let version = loaded_version(kong, &plugin).unwrap_or_default();
    let dir = path_method::find_on_lua_path(&plugin, kong.lua_path.as_deref()).ok();
    let digest = dir
        .as_ref()
        .and_then(|dir| cached_digest(cache, &plugin, dir));
    // A plugin without Lua files can only come from a plugin server.
    let is_external = kong.has_plugin_servers && dir.is_none();
    FoundPlugin {
        server: kong.found_servers.get(&plugin).cloned(),
        plugin,
        version,
        digest,
        dir: dir.map(|dir| dir.display().to_string()).unwrap_or_default(),
        loaded: is_loaded,
        placed: None,
        external: is_external,
        // kctl has written no nginx settings for it.
        set_nginx: false,
    }
}

/// The plugin's version, if the running Kong reports one.
fn loaded_version(kong: &KongObservation, plugin: &PluginName) -> Option<String> {
    let versions = kong.loaded.as_ref()?;
    versions.get(plugin.as_str())?.clone()
}

/// The artifact of the release in Go whose files are in `dir`, in an unnamed file in `temporary`.
///
/// # Errors
/// `DISK_FULL`, `PLACING_FAILED`.
pub(crate) fn build_go_artifact(
    dir: &Path,
    plugin: &PluginName,
    temporary: &Path,
) -> Result<Blob, Failure> {
    let write = || {
        let mut file = tempfile::tempfile_in(temporary)?;
        go::write_artifact(dir, plugin, &mut file)?;
        Blob::from_file(file)
    };
    write().map_err(|error| io_failure("cannot pack", dir, &error))
}

/// The digest of the plugin in `dir`. Hashes the files only if their metadata has changed.
fn cached_digest(cache: &mut DiscoveryCache, plugin: &PluginName, dir: &Path) -> Option<Digest> {
    let mut hasher = DefaultHasher::new();
    hash_metadata(dir, &mut hasher);
    let metadata_hash = hasher.finish();
    if let Some(cached) = cache.get(plugin)
        && cached.dir == dir
        && cached.metadata_hash == metadata_hash
    {
        return cached.digest;
    }

    let digest = hash_tree(dir, plugin).ok().map(|(digest, _)| digest);
    let cached = CachedDigest {
        dir: dir.to_owned(),
        metadata_hash,
        digest,
    };
    cache.insert(plugin.clone(), cached);
    digest
}
