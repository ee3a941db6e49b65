//! What a command has learnt about the rocks of one server, or of one namespace on it.

use kctl_package::limits::MAX_COMPRESSED;
use kctl_rocks::{MANIFESTS, Manifest, Requirement, RockFile};

use super::server::Server;
use crate::Host;
use crate::download::{Downloader, Failure, Kind};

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
        let mut read = server.manifest(http, &MANIFESTS).await;
        // Most servers lack most namespaces. Only the main manifest tells that from a server that hides everything.
        if let (Some(_), Err(failure)) = (&server.namespace, &read)
            && server.lacks(http, failure).await
        {
            read = server
                .of_user(None)
                .manifest(http, &MANIFESTS)
                .await
                .map(|_| Manifest::default());
        }

        match read {
            Ok(manifest) => Self {
                manifest: Some(manifest),
                ..Self::default()
            },
            Err(mut failure) => {
                if failure.kind == Kind::Missing {
                    failure.kind = if server.is_gone() {
                        Kind::Down
                    } else {
                        Kind::Refused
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
        files.any(|file| wanted.admits(&file.version))
    }

    /// Warns of the failure, once.
    pub fn report(&mut self, host: &dyn Host) {
        if let Some(failure) = self.failure.as_ref().filter(|_| !self.is_reported) {
            host.skipped(&failure.fault.message);
            self.is_reported = true;
        }
    }

    /// Adds files that the manifest leaves out: those of rocks that exclude Lua 5.1, often by mistake, and archived ones.
    pub async fn add_unlisted(&mut self, server: &Server, http: &Downloader, wanted: &Requirement) {
        if self.failure.is_some() {
            return;
        }
        match (
            self.unlisted(server, http, wanted).await,
            &mut self.manifest,
        ) {
            (Ok(files), Some(manifest)) => files.iter().for_each(|file| manifest.add(file)),
            (found, _) => self.failure = found.err(),
        }
    }

    async fn unlisted(
        &mut self,
        server: &Server,
        http: &Downloader,
        wanted: &Requirement,
    ) -> Result<Vec<RockFile>, Failure> {
        if self.unfiltered.is_none() {
            self.unfiltered = Some(match server.manifest(http, &["manifest"]).await {
                Err(failure) if server.lacks(http, &failure).await => Manifest::default(),
                read => read?,
            });
        }
        let listed = self
            .unfiltered
            .iter()
            .flat_map(|all| all.files(&wanted.name));
        let listed: Vec<RockFile> = listed.filter(|file| wanted.admits(&file.version)).collect();

        let Some(version) = wanted
            .version()
            .filter(|v| v.revision().is_some() && listed.is_empty())
        else {
            return Ok(listed);
        };
        for file in RockFile::guesses(&wanted.name, version) {
            match server.file(http, &file.to_string(), MAX_COMPRESSED).await {
                Err(failure) if server.lacks(http, &failure).await => {}
                read => return read.map(|_| vec![file]),
            }
        }
        Ok(Vec::new())
    }
}
