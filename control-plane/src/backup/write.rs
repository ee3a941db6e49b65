//! Writes a backup as a stream of bytes.

use bytes::Bytes;
use futures_util::Stream;
use kctl_net::blob::Blob;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::time::Timestamp;
use sha2::{Digest as _, Sha256};
use tar::Header;

use super::{ARTIFACTS, FORMAT, FormatMarker, MANIFEST, MARK, Manifest, Part, SEAL, STATE};
use crate::artifacts::{Artifacts, file_name};
use crate::raft::StateAtIndex;

const BLOCK: usize = 512;

/// Encodes parts and collects their checksums.
pub(super) struct Writer {
    manifest: Manifest,
}

impl Writer {
    /// Starts a backup; returns the bytes of the mark and of the state, which come first.
    pub(super) fn begin(captured: &StateAtIndex, at: Timestamp) -> Result<(Self, Vec<u8>), Fault> {
        let mut writer = Self {
            manifest: Manifest::of(&captured.state, captured.index, at),
        };
        let mark = FormatMarker {
            format: FORMAT,
            kctl: writer.manifest.kctl.clone(),
        };
        let mut bytes = entry(MARK, &json(&mark)?)?;
        let state = captured
            .state
            .encoded()
            .map_err(|e| Fault::new(Code::INTERNAL, format!("encoding the state: {e}")))?;
        bytes.extend(writer.part(STATE, &state)?);
        Ok((writer, bytes))
    }

    pub(super) fn artifact(
        &mut self,
        digest: Digest,
        blob: Blob,
    ) -> impl Stream<Item = Result<Bytes, Fault>> {
        async_stream::try_stream! {
            let name = format!("{ARTIFACTS}{}", file_name(&digest, &blob));
            let size = blob.size();
            yield Bytes::from(header(&name, size)?);

            let mut hasher = Sha256::new();
            for await piece in blob.pieces() {
                let piece = piece?;
                hasher.update(&piece);
                yield piece;
            }

            yield Bytes::from(vec![0; (size.next_multiple_of(BLOCK as u64) - size) as usize]);
            self.manifest.parts.push(Part { name, size, sha256: Digest(hasher.finalize().into()) });
        }
    }

    fn part(&mut self, name: &str, bytes: &[u8]) -> Result<Vec<u8>, Fault> {
        let part = Part {
            name: name.into(),
            size: bytes.len() as u64,
            sha256: Digest::of(bytes),
        };
        self.manifest.parts.push(part);
        entry(name, bytes)
    }

    pub(super) fn end(self) -> Result<Vec<u8>, Fault> {
        let manifest = json(&self.manifest)?;
        let mut bytes = entry(MANIFEST, &manifest)?;
        bytes.extend(entry(SEAL, Digest::of(&manifest).to_string().as_bytes())?);
        bytes.extend([0; 2 * BLOCK]);
        Ok(bytes)
    }
}

fn json(value: &impl serde::Serialize) -> Result<Vec<u8>, Fault> {
    serde_json::to_vec_pretty(value).map_err(|e| internal(&e))
}

fn internal(e: &dyn std::fmt::Display) -> Fault {
    Fault::new(Code::INTERNAL, format!("writing a backup: {e}"))
}

fn header(name: &str, size: u64) -> Result<Vec<u8>, Fault> {
    let mut header = Header::new_ustar();
    header.set_path(name).map_err(|e| internal(&e))?;
    header.set_mode(0o600);
    header.set_size(size);
    header.set_cksum();
    Ok(header.as_bytes().to_vec())
}

fn entry(name: &str, bytes: &[u8]) -> Result<Vec<u8>, Fault> {
    let mut out = header(name, bytes.len() as u64)?;
    out.extend_from_slice(bytes);
    out.resize(out.len().next_multiple_of(BLOCK), 0);
    Ok(out)
}

/// Streams the backup of a captured state. Fetches artifacts that this member lacks from other members.
///
/// # Errors
/// In the stream: `ARTIFACT_NOT_FOUND` if no reachable member has an artifact. A backup must contain all of them.
pub fn stream(
    captured: StateAtIndex,
    artifacts: Artifacts,
) -> impl Stream<Item = Result<Bytes, Fault>> {
    async_stream::try_stream! {
        let (mut writer, first) = Writer::begin(&captured, Timestamp::now())?;
        yield Bytes::from(first);
        for digest in captured.state.artifacts() {
            artifacts.ensure(&digest).await?;
            let blob = artifacts.get(&digest).await?;
            for await piece in writer.artifact(digest, blob) {
                yield piece?;
            }
        }
        yield Bytes::from(writer.end()?);
    }
}
