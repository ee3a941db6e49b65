//! The fallback: the plugins that a container starts Kong with if no member of the control plane
//! answers. It is a directory that `kctl plugin export` has written.
//!
//! This module packs the exported files into artifacts, the archives that a member would send. So
//! the agent installs them like downloaded ones, and later upgrades or removes them as usual. If
//! the control plane turns out to want the same releases, Kong needs no reload.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use kctl_net::blob::Blob;
use kctl_package::limits::MAX_TOTAL_BYTES;
use kctl_package::{Package, hash_tree};
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::export::{ExportManifest, ExportedRelease, MANIFEST};
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, ReleaseRef, Runtime, SignaturePolicy};
use kctl_reconcile::ledger_state::LedgerState;

use crate::artifact_source::ArtifactSource;
use crate::packages::build_go_artifact;

#[derive(Clone, Debug, Default)]
pub struct Fallback {
    pub releases: BTreeMap<PluginName, ReleaseRef>,
    /// The signatures of the releases. It lacks the keys that the group trusts, which only a member
    /// knows.
    pub signed: SignaturePolicy,
    artifacts: BTreeMap<Digest, Artifact>,
}

#[derive(Clone, Debug)]
enum Artifact {
    Lua(Blob),
    /// The plugin's directory. Its executables are too large for memory.
    Go(PluginName, PathBuf),
}

impl Fallback {
    /// Reads all releases, and checks them against their digests.
    ///
    /// # Errors
    /// `CONFIG_INVALID`, `FILES_CHANGED`.
    pub fn read(dir: &Path) -> Result<Self, Fault> {
        let unusable = |code, why: String| {
            Fault::new(
                code,
                format!("the fallback in {} is unusable: {why}", dir.display()),
            )
            .hint("write it again: kctl plugin export --installed --to DIR")
        };
        let manifest = read_manifest(dir)
            .map_err(|why| unusable(Code::CONFIG_INVALID, format!("{MANIFEST}: {why}")))?;

        let mut fallback = Self::default();
        for (plugin, exported) in manifest.plugins {
            let artifact = rebuild_artifact(dir, &plugin, &exported)
                .map_err(|why| unusable(Code::FILES_CHANGED, why))?;
            fallback.artifacts.insert(exported.release.digest, artifact);
            fallback
                .signed
                .signatures
                .insert(exported.release.digest, exported.signatures);
            fallback.releases.insert(plugin, exported.release);
        }
        Ok(fallback)
    }
}

fn read_manifest(dir: &Path) -> Result<ExportManifest, String> {
    let text = kctl_net::file::read(dir.join(MANIFEST), MAX_TOTAL_BYTES)
        .map_err(|error| error.to_string())?;
    serde_json::from_slice(&text).map_err(|error| error.to_string())
}

/// Rebuilds the artifact of an exported release from its files, and checks its digest.
fn rebuild_artifact(
    dir: &Path,
    plugin: &PluginName,
    exported: &ExportedRelease,
) -> Result<Artifact, String> {
    let (digest, artifact) = match exported.release.runtime {
        Runtime::Lua => {
            let package = pack(dir, plugin, exported)?;
            (
                package.digest(),
                Artifact::Lua(package.to_artifact().into()),
            )
        }
        Runtime::Go => {
            let plugin_dir = dir.join("kong/plugins").join(plugin.as_str());
            let (digest, _) =
                hash_tree(&plugin_dir, plugin).map_err(|error| format!("{plugin}: {error}"))?;
            (digest, Artifact::Go(plugin.clone(), plugin_dir))
        }
    };
    if digest != exported.release.digest {
        return Err(format!(
            "the files of {plugin} {} were changed",
            exported.release.version
        ));
    }
    Ok(artifact)
}

/// Packs the exported files of a Lua plugin: its own, and the modules that it ships with.
fn pack(dir: &Path, plugin: &PluginName, exported: &ExportedRelease) -> Result<Package, String> {
    let mut plugin_files = Vec::new();
    let mut extra_modules = Vec::new();
    for path in &exported.files {
        let bytes = fs::read(dir.join(path)).map_err(|error| format!("{path}: {error}"))?;
        match path.strip_prefix(&format!("kong/plugins/{plugin}/")) {
            Some(relative_path) => plugin_files.push((relative_path.to_owned(), bytes)),
            None => extra_modules.push((path.clone(), bytes)),
        }
    }

    let package = Package::new(plugin.clone(), plugin_files)
        .and_then(|package| package.with_extras(extra_modules));
    package.map_err(|fault| fault.message)
}

#[async_trait]
impl ArtifactSource for Fallback {
    async fn fetch(&self, digest: &Digest, temporary: &Path) -> Result<Blob, Fault> {
        match self.artifacts.get(digest) {
            Some(Artifact::Lua(artifact)) => Ok(artifact.clone()),
            Some(Artifact::Go(plugin, dir)) => {
                build_go_artifact(dir, plugin, temporary).map_err(super::to_fault)
            }
            None => Err(Fault::new(
                Code::ARTIFACT_NOT_FOUND,
                "the fallback does not have this release",
            )),
        }
    }
}

/// The warning for the node's status if the agent's state file says that Kong has started from the
/// fallback.
pub fn notice(record: &LedgerState) -> Option<Failure> {
    let fallback_releases = record.fallback.as_ref()?;
    let fallback_digests = fallback_releases
        .iter()
        .map(|(plugin, release)| (plugin, release.digest));
    let plugins = record.spec.iter().flat_map(|spec| &spec.plugins);
    let wanted_digests =
        plugins.filter_map(|(plugin, spec)| Some((plugin, spec.enabled.as_ref()?.digest)));
    // Both come from maps that are sorted by the plugin's name.
    let is_current = wanted_digests.eq(fallback_digests);

    let advice = if is_current {
        ""
    } else {
        "; the group has other releases now, so export the fallback again"
    };
    let message = format!(
        "started from the fallback with {}, because no member answered{advice}",
        super::format_releases(fallback_releases)
    );
    Some(Failure::new(Code::FALLBACK_USED, message))
}
