//! The file `kctl.lock`: the downloads of one install with their digests, so that the next install
//! gets the same bytes.

use std::collections::BTreeSet;

use kctl_protocol::digest::Digest;
use serde::{Deserialize, Serialize};

use crate::{RockFile, RockVersion, full_name, is_name};

const FORMAT: u32 = 1;
const HEADER_COMMENT: &str = "# Written by kctl. Delete this file to resolve the versions again.\n";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    format: u32,
    /// The rocks that the command named, in its order.
    #[serde(default)]
    pub requested: Vec<String>,
    /// The rocks of `--provided`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub provided: BTreeSet<String>,
    #[serde(default, rename = "rock", skip_serializing_if = "Vec::is_empty")]
    pub rocks: Vec<LockedRock>,
    #[serde(default, rename = "download", skip_serializing_if = "Vec::is_empty")]
    pub downloads: Vec<LockedDownload>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockedRock {
    pub name: String,
    /// The user of `USER/NAME`. The file is then below `manifests/USER` of the server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    pub version: RockVersion,
    pub server: String,
    /// The rock or rockspec on the server.
    pub file: String,
    pub sha256: Digest,
    #[serde(default)]
    pub license: String,
    /// Set if the file is a rockspec.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<LockedSource>,
}

/// The sources that a rockspec's `source.url` led to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockedSource {
    pub url: String,
    /// Set for a git repository.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<String>,
    /// Of the archive; for a repository, the same as `rock_sha256`.
    pub sha256: Digest,
    /// Of the source rock that kctl makes of rockspec and sources. A bundle has that rock.
    pub rock_sha256: Digest,
}

/// A file that the command named by its URL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockedDownload {
    pub url: String,
    pub sha256: Digest,
}

impl Default for Lock {
    fn default() -> Self {
        Self {
            format: FORMAT,
            requested: Vec::new(),
            provided: BTreeSet::new(),
            rocks: Vec::new(),
            downloads: Vec::new(),
        }
    }
}

impl LockedRock {
    pub fn full_name(&self) -> String {
        full_name(self.namespace.as_deref(), &self.name)
    }

    fn has_matching_file_name(&self) -> bool {
        RockFile::parse(&self.file)
            .is_some_and(|file| file.name == self.name && file.version == self.version)
    }

    /// The server's file and, if that is a rockspec, the source rock that kctl makes of it. Each
    /// comes with its digest.
    pub fn files(&self) -> impl Iterator<Item = (RockFile, Digest)> {
        let mut files = Vec::new();
        if let Some(server_file) = RockFile::parse(&self.file) {
            files.push((server_file, self.sha256));
        }
        if let Some(source) = &self.source {
            let source_rock = RockFile {
                name: self.name.clone(),
                version: self.version.clone(),
                arch: "src".into(),
            };
            files.push((source_rock, source.rock_sha256));
        }
        files.into_iter()
    }
}

impl Lock {
    /// Adds the entries of `other` that this lock lacks.
    pub fn merge(&mut self, other: Self) {
        fn add_new<T: PartialEq>(known: &mut Vec<T>, mut new: Vec<T>) {
            new.retain(|entry| !known.contains(entry));
            known.append(&mut new);
        }
        add_new(&mut self.requested, other.requested);
        add_new(&mut self.rocks, other.rocks);
        add_new(&mut self.downloads, other.downloads);
        self.provided.extend(other.provided);
    }

    /// # Errors
    /// Why the text is no lock.
    pub fn parse(text: &str) -> Result<Self, String> {
        let lock: Self = toml::from_str(text).map_err(|e| e.message().to_owned())?;
        if lock.format != FORMAT {
            return Err(format!(
                "it has format {}, and this kctl reads format {FORMAT}",
                lock.format
            ));
        }

        let mut names = BTreeSet::new();
        for rock in &lock.rocks {
            if !rock.has_matching_file_name() {
                return Err(format!(
                    "{:?} is not a file of {:?} {}",
                    rock.file, rock.name, rock.version
                ));
            }
            if let Some(user) = rock.namespace.as_ref().filter(|user| !is_name(user)) {
                return Err(format!("{user:?} is not a namespace"));
            }
            if !names.insert(&rock.name) {
                return Err(format!("it has {} twice", rock.name));
            }
        }
        Ok(lock)
    }

    pub fn to_toml(&self) -> String {
        format!(
            "{HEADER_COMMENT}{}",
            toml::to_string(self).unwrap_or_default()
        )
    }

    pub fn rock(&self, name: &str) -> Option<&LockedRock> {
        self.rocks.iter().find(|rock| rock.name == name)
    }
}
