//! Reads backups. Nothing in a backup is trusted before its checksums match.
//!
//! A backup is a tar file. Its first entry names its format. The cluster's state follows, then the
//! artifacts that it refers to. Last come a manifest of these and its checksum. The file is read
//! once, so the entries are compared with the manifest only at the end.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufReader, Read};
use std::path::Path;

use kctl_net::blob::Blob;
use kctl_package::limits::MAX_ARTIFACT;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_state::state::ClusterState;

use super::{
    ARTIFACTS_PREFIX, BackupEntry, BackupManifest, CHECKSUM_ENTRY, FORMAT, FormatMarker,
    MANIFEST_ENTRY, MARKER_ENTRY, STATE_ENTRY,
};
use crate::artifacts::{file_name, verify_digest};

/// Same limit as for a snapshot between members.
const MAX_STATE_BYTES: u64 = 512 * 1024 * 1024;
const MAX_MANIFEST_BYTES: u64 = 64 * 1024 * 1024;
const MAX_MARKER_BYTES: u64 = 4 * 1024;
/// How much of the padding after the last entry is checked for stray data.
const MAX_TAIL_BYTES: u64 = 64 * 1024;

/// A backup that was read completely and has correct checksums.
#[derive(Clone, Debug)]
pub struct VerifiedBackup {
    pub manifest: BackupManifest,
    pub state: ClusterState,
}

pub(super) fn damaged(path: &Path, cause: impl std::fmt::Display) -> Fault {
    Fault::new(
        Code::BACKUP_DAMAGED,
        format!("{} is damaged: {cause}", path.display()),
    )
    .hint("use another backup; kctl does not restore a damaged one")
}

fn not_a_backup(path: &Path, cause: impl std::fmt::Display) -> Fault {
    Fault::new(
        Code::BACKUP_INVALID,
        format!("{} is not a kctl backup: {cause}", path.display()),
    )
    .hint("use a file that kctl cluster backup wrote")
}

/// Reads the whole file and verifies every checksum. Calls `on_artifact` with each artifact that
/// matches its digest. The backup as a whole is valid only if this function succeeds.
///
/// # Errors
/// `BACKUP_NOT_FOUND`, `BACKUP_INVALID`, `BACKUP_FORMAT`, `BACKUP_DAMAGED`, and those of
/// `on_artifact`.
pub fn read(
    path: &Path,
    mut on_artifact: impl FnMut(&Digest, &Blob) -> Result<(), Fault>,
) -> Result<VerifiedBackup, Fault> {
    let file = File::open(path).map_err(|e| {
        Fault::new(
            Code::BACKUP_NOT_FOUND,
            format!("cannot read {}: {e}", path.display()),
        )
        .hint("check the path")
    })?;
    let mut archive = tar::Archive::new(BufReader::new(file));

    let mut reader = BackupReader::new(path);
    for entry in archive.entries().map_err(|e| not_a_backup(path, e))? {
        match entry {
            Ok(entry) => reader.add_entry(entry, &mut on_artifact)?,
            Err(e) if reader.position == Position::BeforeMarker => {
                return Err(not_a_backup(path, e));
            }
            Err(e) => return Err(damaged(path, e)),
        }
    }

    let manifest = reader.parse_manifest()?;
    ensure_only_padding(path, archive.into_inner())?;
    reader.finish(manifest)
}

/// How far the file has been read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    /// Nothing shows yet that the file is a backup.
    BeforeMarker,
    AfterMarker,
    /// The manifest has matched its checksum. No entry may follow.
    AfterChecksum,
}

/// Collects the entries of one backup.
struct BackupReader<'a> {
    path: &'a Path,
    position: Position,
    state: Option<ClusterState>,
    artifacts: BTreeSet<Digest>,
    /// The state and the artifacts as they were read, to be compared with the manifest.
    parts: Vec<BackupEntry>,
    manifest: Option<Vec<u8>>,
}

impl<'a> BackupReader<'a> {
    fn new(path: &'a Path) -> Self {
        Self {
            path,
            position: Position::BeforeMarker,
            state: None,
            artifacts: BTreeSet::new(),
            parts: Vec::new(),
            manifest: None,
        }
    }

    fn add_entry(
        &mut self,
        entry: tar::Entry<'_, impl Read>,
        on_artifact: &mut impl FnMut(&Digest, &Blob) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        if self.position == Position::BeforeMarker && name != MARKER_ENTRY {
            return Err(not_a_backup(
                self.path,
                "the first entry is not kctl-backup.json",
            ));
        }
        let bytes = self.read_content(&name, entry)?;

        // The last arm takes artifacts. A second marker, manifest or state also ends up there, and
        // `verify_artifact` rejects its name.
        match name.as_str() {
            MARKER_ENTRY if self.position == Position::BeforeMarker => {
                check_format(self.path, &bytes)?;
                self.position = Position::AfterMarker;
            }
            MANIFEST_ENTRY if self.manifest.is_none() => self.manifest = Some(bytes),
            CHECKSUM_ENTRY => {
                self.verify_manifest(&bytes)?;
                self.position = Position::AfterChecksum;
            }
            STATE_ENTRY if self.state.is_none() => {
                self.record_part(&name, &bytes);
                // A state from a newer kctl gets its own error, because it is not damaged.
                ClusterState::check_format(&bytes)?;
                let state = ClusterState::decoded(&bytes)
                    .map_err(|e| damaged(self.path, format!("cannot decode the state: {e}")))?;
                self.state = Some(state);
            }
            _ => {
                self.record_part(&name, &bytes);
                let blob = Blob::from(bytes);
                let digest = verify_artifact(self.path, &name, &blob)?;
                self.artifacts.insert(digest);
                on_artifact(&digest, &blob)?;
            }
        }
        Ok(())
    }

    fn read_content(&self, name: &str, entry: tar::Entry<'_, impl Read>) -> Result<Vec<u8>, Fault> {
        let limit = match name {
            MARKER_ENTRY | CHECKSUM_ENTRY => MAX_MARKER_BYTES,
            STATE_ENTRY => MAX_STATE_BYTES,
            MANIFEST_ENTRY => MAX_MANIFEST_BYTES,
            _ => MAX_ARTIFACT,
        };
        let size = entry.size();
        if size > limit || self.position == Position::AfterChecksum {
            return Err(damaged(
                self.path,
                "it has a part that is too large or follows the manifest",
            ));
        }

        let mut bytes = Vec::new();
        entry
            .take(limit)
            .read_to_end(&mut bytes)
            .map_err(|e| damaged(self.path, e))?;
        if bytes.len() as u64 != size {
            return Err(damaged(self.path, "it is truncated"));
        }
        Ok(bytes)
    }

    fn record_part(&mut self, name: &str, bytes: &[u8]) {
        self.parts.push(BackupEntry {
            name: name.to_owned(),
            size: bytes.len() as u64,
            sha256: Digest::of(bytes),
        });
    }

    fn verify_manifest(&self, checksum: &[u8]) -> Result<(), Fault> {
        match &self.manifest {
            Some(manifest) if Digest::of(manifest).to_string().as_bytes() == checksum => Ok(()),
            _ => Err(damaged(
                self.path,
                "the manifest does not match its checksum",
            )),
        }
    }

    fn parse_manifest(&self) -> Result<BackupManifest, Fault> {
        match &self.manifest {
            Some(json) if self.position == Position::AfterChecksum => {
                serde_json::from_slice(json).map_err(|e| damaged(self.path, e))
            }
            _ => Err(damaged(
                self.path,
                "it is truncated: the manifest is missing",
            )),
        }
    }

    /// Checks that the file had exactly the entries that the manifest lists as `parts`, and every
    /// artifact that the state names.
    fn finish(self, manifest: BackupManifest) -> Result<VerifiedBackup, Fault> {
        let path = self.path;
        if manifest.parts != self.parts {
            let mut pairs = manifest.parts.iter().zip(&self.parts);
            let name = match pairs.find(|(expected, actual)| expected != actual) {
                Some((expected, _)) => expected.name.as_str(),
                None => "one is missing or extra",
            };
            return Err(damaged(
                path,
                format!("its parts do not match the manifest: {name}"),
            ));
        }

        let state = self
            .state
            .ok_or_else(|| damaged(path, "the state is missing"))?;
        if let Some(digest) = state.artifacts().difference(&self.artifacts).next() {
            return Err(damaged(path, format!("the artifact {digest} is missing")));
        }
        Ok(VerifiedBackup { manifest, state })
    }
}

fn check_format(path: &Path, marker: &[u8]) -> Result<(), Fault> {
    let marker: FormatMarker = serde_json::from_slice(marker).map_err(|e| not_a_backup(path, e))?;
    if marker.format == FORMAT {
        return Ok(());
    }
    let message = format!(
        "it has format {}, written by kctl {}",
        marker.format, marker.kctl
    );
    Err(Fault::at_path(Code::BACKUP_FORMAT, path, message)
        .hint("use the version of kctl that wrote it"))
}

/// Checks the entry's content against the digest in its name, and returns that digest.
fn verify_artifact(path: &Path, name: &str, blob: &Blob) -> Result<Digest, Fault> {
    let digest = parse_artifact_name(name, blob)
        .ok_or_else(|| damaged(path, "it has a part of an unknown kind"))?;
    verify_digest(&digest, blob).map_err(|_| {
        damaged(
            path,
            format!("the artifact {digest} does not match its digest"),
        )
    })?;
    Ok(digest)
}

/// The digest in a name such as `artifacts/<hex>.tar`, if the extension fits the content.
fn parse_artifact_name(name: &str, blob: &Blob) -> Option<Digest> {
    let file = name.strip_prefix(ARTIFACTS_PREFIX)?;
    let (hex, _extension) = file.split_once('.')?;
    let digest = hex.parse().ok()?;
    (file == file_name(&digest, blob)).then_some(digest)
}

fn ensure_only_padding(path: &Path, rest: impl Read) -> Result<(), Fault> {
    let mut tail = Vec::new();
    rest.take(MAX_TAIL_BYTES)
        .read_to_end(&mut tail)
        .map_err(|e| damaged(path, e))?;
    if tail.iter().any(|byte| *byte != 0) {
        return Err(damaged(path, "it has data after its end"));
    }
    Ok(())
}

/// Verifies a backup and returns its content.
///
/// # Errors
/// As [`read`].
pub fn inspect(path: &Path) -> Result<VerifiedBackup, Fault> {
    read(path, |_, _| Ok(()))
}
