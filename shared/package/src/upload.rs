//! The messages that upload an artifact to the control plane.

use bytes::Bytes;
use kctl_shared::codec::pieces;
use kctl_shared::proto::v1::upload_message::Part;
use kctl_shared::proto::v1::{UploadHeader, UploadMessage};

use crate::Package;

/// The messages for a package whose artifact is `bytes`: the header, then the bytes in pieces. `signature`: see
/// [`kctl_shared::signature`]; empty for an unsigned plugin.
pub fn messages(package: &Package, bytes: &Bytes, signature: &str) -> Vec<UploadMessage> {
    let header = UploadHeader {
        plugin: package.plugin.to_string(),
        version: package.version.clone(),
        digest: package.digest().to_string(),
        size: bytes.len() as u64,
        signature: signature.to_owned(),
        origin: package.origin.clone(),
        libraries: package.libraries.clone(),
    };
    let parts = std::iter::once(Part::Header(header)).chain(pieces(bytes).map(|c| Part::Chunk(c.to_vec())));
    parts.map(|part| UploadMessage { part: Some(part) }).collect()
}
