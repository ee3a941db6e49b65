//! Discovers plugins that others installed on the node. Reports them and packs them on request, but never changes them.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher as _};
use std::path::{Path, PathBuf};

use kctl_net::blob::Blob;
use kctl_package::{Package, go, hash_tree};
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{Failure, FoundPlugin, Placement, ReleaseRef};

use super::integrity::stamp;
use super::{Packages, failed, path_method};
use crate::gateway::KongObservation;
use crate::guarded;
use crate::ledger::LedgerState;

/// Where a plugin was found, with a stamp of its files and its digest.
pub(super) type DiscoveryCache = BTreeMap<PluginName, (PathBuf, u64, Option<Digest>)>;

impl Packages {
    /// Plugins that the node lists or has loaded, but that are neither bundled with Kong nor known to the control
    /// plane. Others installed them, or kctl did: with `--local`, or before the cluster was restored from an older backup.
    pub fn found(&self, kong: &KongObservation, record: &LedgerState) -> Vec<FoundPlugin> {
        let proven = &record.proven.listed;
        let known_there = |name: &PluginName| {
            record
                .spec
                .as_ref()
                .is_none_or(|s| s.plugins.contains_key(name))
        };
        // The boot gate lists plugins before any proof.
        let is_arranged = |name: &PluginName| {
            let wanted = record.spec.as_ref().and_then(|spec| spec.plugins.get(name));
            record.managed.contains(name) && wanted.is_some_and(|wanted| wanted.enabled.is_some())
        };

        let listed = [&kong.conf_plugins, &kong.prepared_plugins]
            .into_iter()
            .flatten()
            .flatten();
        let loaded = kong.loaded.iter().flatten().map(|(name, _)| name);
        let names: BTreeSet<PluginName> = listed
            .chain(loaded)
            .filter(|name| !kong.dialect.has(name))
            .filter_map(|name| PluginName::parse(name).ok())
            .filter(|name| !(is_arranged(name) || proven.contains_key(name) && known_there(name)))
            .collect();

        let mut known = self.found.lock();
        known.retain(|plugin, _| names.contains(plugin));

        let one = |plugin: PluginName| {
            let running = kong.loaded.as_ref().and_then(|l| l.get(plugin.as_str()));
            let ours = proven.get(&plugin);
            let place = match ours {
                Some(release) => self.placed_dir(&plugin, &release.placement()),
                None => path_method::find(&plugin, None, kong.lua_path.as_deref()).ok(),
            };
            let digest = match ours {
                Some(release) => Some(release.digest),
                None => place
                    .as_ref()
                    .and_then(|dir| digest(&mut known, &plugin, dir)),
            };
            let version =
                running.and_then(|said| ours.map(|r| r.version.clone()).or_else(|| said.clone()));
            FoundPlugin {
                external: kong.has_plugin_servers && ours.is_none() && place.is_none(),
                version: version.unwrap_or_default(),
                set_nginx: ours.is_some_and(|release| release.set_nginx),
                loaded: running.is_some(),
                dir: place
                    .map(|dir| dir.display().to_string())
                    .unwrap_or_default(),
                digest,
                placed: ours.map(|release| release.method.clone()),
                plugin,
            }
        };
        names.into_iter().map(one).collect()
    }

    /// Packs a discovered plugin, and makes its artifact.
    ///
    /// # Errors
    /// As [`Self::pack`] and [`artifact_in_go`].
    pub fn artifact(&self, found: &FoundPlugin) -> Result<(Package, Blob), Failure> {
        let placement = found
            .digest
            .zip(found.placed.clone())
            .map(|(digest, method)| Placement { digest, method });
        if let Some(placement) =
            placement.filter(|placement| self.is_in_go(&found.plugin, placement))
        {
            let artifact = artifact_in_go(
                &self.kept_dir(&found.plugin, &placement),
                &found.plugin,
                &self.staging_dir(),
            )?;
            let outline = Package::outline(artifact.reader())?;
            let version = if found.version.is_empty() {
                &outline.version
            } else {
                &found.version
            }
            .clone();
            return Ok((Package { version, ..outline }, artifact));
        }

        let package = self.pack(found)?;
        let artifact = package.to_artifact().into();
        Ok((package, artifact))
    }

    /// Packs a discovered plugin in Lua.
    ///
    /// # Errors
    /// `PATH_DIFFERS` if its files changed since, and those of [`Package::new`].
    pub fn pack(&self, found: &FoundPlugin) -> Result<Package, Failure> {
        // Only kctl knows which modules outside the plugin's directory belong to a release.
        if let (Some(method), Some(digest)) = (&found.placed, found.digest) {
            return self.repack(
                &found.plugin,
                &ReleaseRef::new(&found.version, digest).by(method.clone()),
            );
        }

        let dir = Path::new(&found.dir);
        let changed =
            |why: String| Failure::new(Code::PATH_DIFFERS, format!("{}: {why}", found.dir));
        let (digest, files) = hash_tree(dir, &found.plugin).map_err(|e| changed(e.to_string()))?;
        if Some(digest) != found.digest {
            return Err(changed(
                "the files have changed since they were found".into(),
            ));
        }
        let read = |path: String| guarded::read(dir.join(&path)).map(|bytes| (path, bytes));
        let files = files
            .into_iter()
            .map(|f| read(f.path))
            .collect::<Result<Vec<_>, _>>();
        let files = files.map_err(|e| changed(e.to_string()))?;
        let mut package = Package::new(found.plugin.clone(), files)?;
        if package.digest() != digest {
            return Err(changed(
                "the files have changed since they were found".into(),
            ));
        }
        if !found.version.is_empty() {
            package.version.clone_from(&found.version);
        }
        Ok(package)
    }
}

/// The artifact of the release in Go whose files are in `dir`, in an unnamed file in `temporary`.
///
/// # Errors
/// `DISK_FULL`, `PLACING_FAILED`.
pub(crate) fn artifact_in_go(
    dir: &Path,
    plugin: &PluginName,
    temporary: &Path,
) -> Result<Blob, Failure> {
    let write = || {
        let mut file = tempfile::tempfile_in(temporary)?;
        go::write_artifact(dir, plugin, &mut file)?;
        Blob::of(file)
    };
    write().map_err(|error| failed("cannot pack", dir, &error))
}

fn digest(known: &mut DiscoveryCache, plugin: &PluginName, dir: &Path) -> Option<Digest> {
    let mut hasher = DefaultHasher::new();
    stamp(dir, &mut hasher);
    let now = hasher.finish();
    if let Some((_, _, digest)) = known
        .get(plugin)
        .filter(|(at, seen, _)| at == dir && *seen == now)
    {
        return *digest;
    }
    let digest = hash_tree(dir, plugin).ok().map(|(digest, _)| digest);
    known.insert(plugin.clone(), (dir.to_owned(), now, digest));
    digest
}
