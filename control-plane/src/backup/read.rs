//! Reads backups. Nothing in a backup is trusted before its checksums match.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufReader, Read};
use std::path::Path;

use kctl_net::blob::Blob;
use kctl_package::limits::MAX_ARTIFACT;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;

use super::{ARTIFACTS, FORMAT, FormatMarker, MANIFEST, MARK, Manifest, Part, SEAL, STATE};
use crate::artifacts::{check, file_name};
use crate::state::ClusterState;

/// Same limit as for a snapshot between members.
const MAX_STATE: u64 = 512 * 1024 * 1024;
const MAX_MANIFEST: u64 = 64 * 1024 * 1024;
const MAX_MARK: u64 = 4 * 1024;

/// A backup that was read completely and has correct checksums.
#[derive(Clone, Debug)]
pub struct VerifiedBackup {
    pub manifest: Manifest,
    pub state: ClusterState,
}

pub(super) fn damaged(path: &Path, why: impl std::fmt::Display) -> Fault {
    Fault::new(
        Code::BACKUP_DAMAGED,
        format!("{} is damaged: {why}", path.display()),
    )
    .hint("use another backup; kctl does not restore a damaged one")
}

fn foreign(path: &Path, why: impl std::fmt::Display) -> Fault {
    Fault::new(
        Code::BACKUP_INVALID,
        format!("{} is not a kctl backup: {why}", path.display()),
    )
    .hint("use a file that kctl cluster backup wrote")
}

/// Reads the whole file and verifies every checksum. Calls `artifact` with each artifact that matches its digest. The
/// backup as a whole is valid only if this function succeeds.
///
/// # Errors
/// `BACKUP_NOT_FOUND`, `BACKUP_INVALID`, `BACKUP_FORMAT`, `BACKUP_DAMAGED`, and those of `artifact`.
pub fn read(
    path: &Path,
    mut artifact: impl FnMut(&Digest, &Blob) -> Result<(), Fault>,
) -> Result<VerifiedBackup, Fault> {
    let file = File::open(path).map_err(|e| {
        Fault::new(
            Code::BACKUP_NOT_FOUND,
            format!("cannot read {}: {e}", path.display()),
        )
        .hint("check the path")
    })?;
    let mut archive = tar::Archive::new(BufReader::new(file));
    let mut entries = archive.entries().map_err(|e| foreign(path, e))?;

    let mut seen = Vec::new();
    let mut present = BTreeSet::new();
    let mut state = None;
    let mut manifest = None;
    let mut sealed = false;
    let mut marked = false;
    let bad = |why: &str| damaged(path, why);

    for entry in &mut entries {
        let mut entry = match entry {
            Ok(entry) => entry,
            Err(e) if !marked => return Err(foreign(path, e)),
            Err(e) => return Err(damaged(path, e)),
        };

        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let limit = match name.as_str() {
            MARK => MAX_MARK,
            STATE => MAX_STATE,
            MANIFEST => MAX_MANIFEST,
            SEAL => MAX_MARK,
            _ => MAX_ARTIFACT,
        };
        if !marked && name != MARK {
            return Err(foreign(path, "the first entry is not kctl-backup.json"));
        }
        if entry.size() > limit || sealed {
            return Err(bad(
                "it has a part that is too large or follows the manifest",
            ));
        }

        let mut bytes = Vec::new();
        let read = entry.by_ref().take(limit).read_to_end(&mut bytes);
        read.map_err(|e| damaged(path, e))?;
        if bytes.len() as u64 != entry.size() {
            return Err(bad("it is truncated"));
        }

        let part = Part {
            name: name.clone(),
            size: bytes.len() as u64,
            sha256: Digest::of(&bytes),
        };
        match name.as_str() {
            MARK if !marked => {
                let mark: FormatMarker =
                    serde_json::from_slice(&bytes).map_err(|e| foreign(path, e))?;
                if mark.format != FORMAT {
                    let message = format!(
                        "it has format {}, written by kctl {}",
                        mark.format, mark.kctl
                    );
                    return Err(Fault::new(
                        Code::BACKUP_FORMAT,
                        format!("{}: {message}", path.display()),
                    )
                    .hint("use the version of kctl that wrote it"));
                }
                marked = true;
                continue;
            }
            MANIFEST if manifest.is_none() => {
                manifest = Some(bytes);
                continue;
            }
            SEAL => {
                let sum = manifest.as_ref().map(|m| Digest::of(m).to_string());
                if sum.as_ref().map(String::as_bytes) != Some(&bytes) {
                    return Err(bad("the manifest does not match its checksum"));
                }
                sealed = true;
                continue;
            }
            STATE if state.is_none() => {
                ClusterState::check_level(&bytes)?;
                state = Some(
                    ClusterState::decoded(&bytes)
                        .map_err(|e| damaged(path, format!("cannot decode the state: {e}")))?,
                );
            }
            other => {
                let file = other.strip_prefix(ARTIFACTS);
                let blob = Blob::from(bytes);
                let digest: Option<Digest> = file
                    .and_then(|f| f.split_once('.'))
                    .and_then(|(digest, _)| digest.parse().ok());
                let known = digest.filter(|d| file == Some(file_name(d, &blob).as_str()));
                let digest = known.ok_or_else(|| bad("it has a part of an unknown kind"))?;
                check(&digest, &blob).map_err(|_| {
                    damaged(
                        path,
                        format!("the artifact {digest} does not match its digest"),
                    )
                })?;
                present.insert(digest);
                artifact(&digest, &blob)?;
            }
        }

        seen.push(part);
    }

    let manifest = manifest
        .filter(|_| sealed)
        .ok_or_else(|| bad("it is truncated: the manifest is missing"))?;
    let manifest: Manifest = serde_json::from_slice(&manifest).map_err(|e| damaged(path, e))?;
    let mut rest = archive.into_inner();
    let mut tail = Vec::new();
    rest.by_ref()
        .take(64 * 1024)
        .read_to_end(&mut tail)
        .map_err(|e| damaged(path, e))?;
    if tail.iter().any(|b| *b != 0) {
        return Err(bad("it has data after its end"));
    }

    if manifest.parts != seen {
        let differs = manifest.parts.iter().zip(&seen).find(|(a, b)| a != b);
        let name = differs.map_or("one is missing or extra".to_owned(), |(a, _)| {
            a.name.clone()
        });
        return Err(damaged(
            path,
            format!("its parts do not match the manifest: {name}"),
        ));
    }

    let state = state.ok_or_else(|| bad("the state is missing"))?;
    if let Some(lost) = state.artifacts().difference(&present).next() {
        return Err(damaged(path, format!("the artifact {lost} is missing")));
    }
    Ok(VerifiedBackup { manifest, state })
}

/// Verifies a backup and returns its content.
///
/// # Errors
/// As [`read`].
pub fn inspect(path: &Path) -> Result<VerifiedBackup, Fault> {
    read(path, |_, _| Ok(()))
}
