//! The rocks that one server, or one user's namespace on it, is known to have.
//!
//! It begins as the server's manifest for Lua 5.1. If a rock is not listed there, kctl also tries
//! the manifest for all versions of Lua, and then the file names that the rock would have.

use kctl_package::limits::MAX_COMPRESSED;
use kctl_rocks::{MANIFESTS, Manifest, Requirement, RockFile};

use super::server::Server;
use crate::Host;
use crate::download::{Downloader, Failure, FailureKind};

#[derive(Debug, Default)]
pub struct Index {
    pub manifest: Option<Manifest>,
    /// The manifest for all versions of Lua, once it was needed.
    unfiltered: Option<Manifest>,
    /// If set, the server may have more rocks than `manifest` lists.
    pub failure: Option<Failure>,
    is_reported: bool,
}

impl Index {
    pub async fn read(server: &Server, http: &Downloader) -> Self {
        let mut result = server.fetch_manifest(http, &MANIFESTS).await;
        // A missing namespace is usual, and counts as empty. But the server may also hide all its
        // files, so check that its main manifest can be read.
        if server.namespace.is_some()
            && let Err(failure) = &result
            && server.is_missing_file(http, failure).await
        {
            result = server
                .with_namespace(None)
                .fetch_manifest(http, &MANIFESTS)
                .await
                .map(|_| Manifest::default());
        }

        match result {
            Ok(manifest) => Self {
                manifest: Some(manifest),
                ..Self::default()
            },
            Err(mut failure) => {
                if failure.kind == FailureKind::Missing {
                    failure.kind = if server.is_missing_directory() {
                        FailureKind::Down
                    } else {
                        FailureKind::Refused
                    };
                }
                Self {
                    failure: Some(failure),
                    ..Self::default()
                }
            }
        }
    }

    pub fn has(&self, wanted: &Requirement) -> bool {
        let mut files = self
            .manifest
            .iter()
            .flat_map(|manifest| manifest.files(&wanted.name));
        files.any(|file| wanted.can_select(&file.version))
    }

    /// Warns of the failure, once.
    pub fn warn_of_failure(&mut self, host: &dyn Host) {
        if !self.is_reported
            && let Some(failure) = &self.failure
        {
            host.report_skipped(&failure.fault.message);
            self.is_reported = true;
        }
    }

    /// Adds files that the manifest leaves out: those of rocks that exclude Lua 5.1, often by
    /// mistake, and archived ones.
    pub async fn add_unlisted(&mut self, server: &Server, http: &Downloader, wanted: &Requirement) {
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
        server: &Server,
        http: &Downloader,
        wanted: &Requirement,
    ) -> Result<Vec<RockFile>, Failure> {
        if self.unfiltered.is_none() {
            self.unfiltered = Some(match server.fetch_manifest(http, &["manifest"]).await {
                Err(failure) if server.is_missing_file(http, &failure).await => Manifest::default(),
                result => result?,
            });
        }
        let listed = self
            .unfiltered
            .iter()
            .flat_map(|all| all.files(&wanted.name));
        let listed: Vec<RockFile> = listed
            .filter(|file| wanted.can_select(&file.version))
            .collect();
        if !listed.is_empty() {
            return Ok(listed);
        }

        // File names can be guessed only from a version with its revision.
        let Some(version) = wanted.version().filter(|v| v.revision().is_some()) else {
            return Ok(Vec::new());
        };
        for file in RockFile::possible_files(&wanted.name, version) {
            match server
                .fetch_file(http, &file.to_string(), MAX_COMPRESSED)
                .await
            {
                Err(failure) if server.is_missing_file(http, &failure).await => {}
                result => return result.map(|_| vec![file]),
            }
        }
        Ok(Vec::new())
    }
}
