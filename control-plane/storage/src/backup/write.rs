//! Writes a backup as a stream of bytes, so that no large artifact is held in memory. [`super`]
//! shows the layout of the file.

use bytes::Bytes;
use futures_util::Stream;
use kctl_net::blob::Blob;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::time::Timestamp;
use kctl_raft::StateAtIndex;
use sha2::{Digest as _, Sha256};
use tar::Header;

use super::{
    ARTIFACTS_PREFIX, BackupEntry, BackupManifest, CHECKSUM_ENTRY, FORMAT, FormatMarker,
    MANIFEST_ENTRY, MARKER_ENTRY, STATE_ENTRY,
};
use crate::artifacts::{Artifacts, file_name};

/// Tar pads every entry to a multiple of this size.
const TAR_BLOCK: usize = 512;

/// Encodes the backup's parts, which are the state and the artifacts, and collects their checksums.
pub(super) struct Writer {
    manifest: BackupManifest,
}

impl Writer {
    /// Starts a backup; returns the bytes of the format marker and of the state, which come first.
    pub(super) fn begin(snapshot: &StateAtIndex, at: Timestamp) -> Result<(Self, Vec<u8>), Fault> {
        let mut writer = Self {
            manifest: BackupManifest::new(&snapshot.state, snapshot.index, at),
        };
        let marker = FormatMarker {
            format: FORMAT,
            kctl: writer.manifest.kctl.clone(),
        };
        let mut bytes = tar_entry(MARKER_ENTRY, &to_json(&marker)?)?;
        let state = snapshot
            .state
            .encoded()
            .map_err(|e| Fault::new(Code::INTERNAL, format!("encoding the state: {e}")))?;
        bytes.extend(writer.encode_part(STATE_ENTRY, &state)?);
        Ok((writer, bytes))
    }

    pub(super) fn stream_artifact(
        &mut self,
        digest: Digest,
        blob: Blob,
    ) -> impl Stream<Item = Result<Bytes, Fault>> {
        async_stream::try_stream! {
            let name = format!("{ARTIFACTS_PREFIX}{}", file_name(&digest, &blob));
            let size = blob.size();
            yield Bytes::from(tar_header(&name, size)?);

            let mut hasher = Sha256::new();
            for await piece in blob.pieces() {
                let piece = piece?;
                hasher.update(&piece);
                yield piece;
            }

            let padding = size.next_multiple_of(TAR_BLOCK as u64) - size;
            yield Bytes::from(vec![0; padding as usize]);
            let sha256 = Digest(hasher.finalize().into());
            self.manifest.parts.push(BackupEntry { name, size, sha256 });
        }
    }

    fn encode_part(&mut self, name: &str, bytes: &[u8]) -> Result<Vec<u8>, Fault> {
        let part = BackupEntry {
            name: name.into(),
            size: bytes.len() as u64,
            sha256: Digest::of(bytes),
        };
        self.manifest.parts.push(part);
        tar_entry(name, bytes)
    }

    /// Returns the last bytes: the manifest, its checksum, and the two empty blocks that end a tar.
    pub(super) fn end(self) -> Result<Vec<u8>, Fault> {
        let manifest = to_json(&self.manifest)?;
        let mut bytes = tar_entry(MANIFEST_ENTRY, &manifest)?;
        bytes.extend(tar_entry(
            CHECKSUM_ENTRY,
            Digest::of(&manifest).to_string().as_bytes(),
        )?);
        bytes.extend([0; 2 * TAR_BLOCK]);
        Ok(bytes)
    }
}

fn to_json(value: &impl serde::Serialize) -> Result<Vec<u8>, Fault> {
    serde_json::to_vec_pretty(value).map_err(|e| internal(&e))
}

fn internal(e: &dyn std::fmt::Display) -> Fault {
    Fault::new(Code::INTERNAL, format!("writing a backup: {e}"))
}

fn tar_header(name: &str, size: u64) -> Result<Vec<u8>, Fault> {
    let mut header = Header::new_ustar();
    header.set_path(name).map_err(|e| internal(&e))?;
    header.set_mode(0o600);
    header.set_size(size);
    header.set_cksum();
    Ok(header.as_bytes().to_vec())
}

fn tar_entry(name: &str, bytes: &[u8]) -> Result<Vec<u8>, Fault> {
    let mut out = tar_header(name, bytes.len() as u64)?;
    out.extend_from_slice(bytes);
    out.resize(out.len().next_multiple_of(TAR_BLOCK), 0);
    Ok(out)
}

/// Streams the backup of a captured state. Fetches artifacts that this member lacks from other
/// members.
///
/// # Errors
/// In the stream: `ARTIFACT_NOT_FOUND` if no reachable member has an artifact. A backup must
/// contain all of them.
pub fn stream(
    snapshot: StateAtIndex,
    artifacts: Artifacts,
) -> impl Stream<Item = Result<Bytes, Fault>> {
    // The reservation keeps members from deleting these artifacts until the stream is dropped.
    let reserved = artifacts.reserve(snapshot.state.artifacts());
    async_stream::try_stream! {
        let (mut writer, first) = Writer::begin(&snapshot, Timestamp::now())?;
        yield Bytes::from(first);
        for &digest in reserved.iter() {
            artifacts.fetch_if_missing(&digest).await?;
            let blob = artifacts.get(&digest).await?;
            for await piece in writer.stream_artifact(digest, blob) {
                yield piece?;
            }
        }
        yield Bytes::from(writer.end()?);
    }
}
