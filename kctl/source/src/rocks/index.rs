//! Remembers, for the length of one command, which rocks a server has. [`super::servers`] keeps one
//! [`RockIndex`] for each server, or for each user's namespace on it.
//!
//! kctl looks for a rock in three places:
//!
//! 1. The manifest for Lua 5.1, the version that Kong runs.
//! 2. The manifest for all versions of Lua. Some rocks exclude 5.1 by mistake.
//! 3. The file names that the rock would have. Archived rocks are in no manifest.

use kctl_package::limits::MAX_COMPRESSED;
use kctl_rocks::{MANIFESTS, Requirement, RockFile, ServerManifest};

use super::server::RocksServer;
use crate::download::{DownloadFailure, Downloader, FailureKind};
use crate::host::SourceHost;

#[derive(Debug, Default)]
pub struct RockIndex {
    /// The manifest for Lua 5.1, and the files that were found beyond it. `None` if it could not be
    /// read.
    pub manifest: Option<ServerManifest>,
    /// The manifest for all versions of Lua, once it was needed.
    full_manifest: Option<ServerManifest>,
    /// Why a request failed. The server may then have more rocks than `manifest` lists.
    pub failure: Option<DownloadFailure>,
    has_warned: bool,
}

impl RockIndex {
    /// Downloads the manifest for Lua 5.1. A failure is stored in the index, because the caller may
    /// be allowed to skip this server.
    pub async fn read(server: &RocksServer, http: &Downloader) -> Self {
        match fetch_lua51_manifest(server, http).await {
            Ok(manifest) => Self {
                manifest: Some(manifest),
                ..Self::default()
            },
            Err(mut failure) => {
                if failure.kind == FailureKind::Missing {
                    failure.kind = classify_missing_manifest(server);
                }
                Self {
                    failure: Some(failure),
                    ..Self::default()
                }
            }
        }
    }

    /// Whether the server is known to have a version that satisfies `wanted`.
    pub fn has(&self, wanted: &Requirement) -> bool {
        let Some(manifest) = &self.manifest else {
            return false;
        };
        manifest
            .files(&wanted.name)
            .iter()
            .any(|file| wanted.can_select(&file.version))
    }

    /// Warns of the failure, once.
    pub fn warn_of_failure(&mut self, host: &dyn SourceHost) {
        if !self.has_warned
            && let Some(failure) = &self.failure
        {
            host.report_skipped(&failure.fault.message);
            self.has_warned = true;
        }
    }

    /// Looks for a rock beyond the manifest for Lua 5.1, and adds its files to the index.
    pub async fn add_unlisted(
        &mut self,
        server: &RocksServer,
        http: &Downloader,
        wanted: &Requirement,
    ) {
        if self.failure.is_some() {
            return;
        }
        match self.find_unlisted(server, http, wanted).await {
            Ok(files) => {
                if let Some(manifest) = &mut self.manifest {
                    files.iter().for_each(|file| manifest.add(file));
                }
            }
            Err(failure) => self.failure = Some(failure),
        }
    }

    async fn find_unlisted(
        &mut self,
        server: &RocksServer,
        http: &Downloader,
        wanted: &Requirement,
    ) -> Result<Vec<RockFile>, DownloadFailure> {
        if self.full_manifest.is_none() {
            self.full_manifest = Some(fetch_full_manifest(server, http).await?);
        }
        let listed: Vec<RockFile> = self
            .full_manifest
            .iter()
            .flat_map(|manifest| manifest.files(&wanted.name))
            .filter(|file| wanted.can_select(&file.version))
            .collect();
        if !listed.is_empty() {
            return Ok(listed);
        }
        try_file_names(server, http, wanted).await
    }
}

/// Decides whether callers may skip a server that lacks a manifest. They may skip a server that is
/// `Down`, but never one that has `Refused`.
fn classify_missing_manifest(server: &RocksServer) -> FailureKind {
    if server.is_missing_directory() {
        // A local directory that does not exist is like a server that does not answer.
        FailureKind::Down
    } else {
        // The server exists and may have the rock, so no other server may supply it instead.
        FailureKind::Refused
    }
}

async fn fetch_lua51_manifest(
    server: &RocksServer,
    http: &Downloader,
) -> Result<ServerManifest, DownloadFailure> {
    let result = server.fetch_manifest(http, &MANIFESTS).await;
    // A missing namespace is usual, and counts as empty. But the server may also hide all its
    // files, so check that its main manifest can be read.
    if server.namespace.is_some()
        && let Err(failure) = &result
        && server.is_missing_file(http, failure).await
    {
        let whole_server = server.with_namespace(None);
        whole_server.fetch_manifest(http, &MANIFESTS).await?;
        return Ok(ServerManifest::default());
    }
    result
}

/// Downloads the manifest for all versions of Lua. A missing one counts as empty.
async fn fetch_full_manifest(
    server: &RocksServer,
    http: &Downloader,
) -> Result<ServerManifest, DownloadFailure> {
    match server.fetch_manifest(http, &["manifest"]).await {
        Err(failure) if server.is_missing_file(http, &failure).await => {
            Ok(ServerManifest::default())
        }
        result => result,
    }
}

/// Requests each file name that the rock may have, and returns the first that exists.
async fn try_file_names(
    server: &RocksServer,
    http: &Downloader,
    wanted: &Requirement,
) -> Result<Vec<RockFile>, DownloadFailure> {
    // A file name has the exact version with its revision, such as `1.0-1`.
    let Some(version) = wanted.version().filter(|v| v.revision().is_some()) else {
        return Ok(Vec::new());
    };
    for file in RockFile::possible_files(&wanted.name, version) {
        let name = file.to_string();
        match server.fetch_file(http, &name, MAX_COMPRESSED).await {
            Ok(_) => return Ok(vec![file]),
            Err(failure) if server.is_missing_file(http, &failure).await => {}
            Err(failure) => return Err(failure),
        }
    }
    Ok(Vec::new())
}
