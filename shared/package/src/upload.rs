//! The messages that upload an artifact to the control plane.

use bytes::Bytes;
use kctl_protocol::codec::chunks;
use kctl_protocol::proto::v1::upload_message::Part;
use kctl_protocol::proto::v1::{UploadHeader, UploadMessage};

use crate::package::Package;

/// The messages for a package whose artifact is `bytes`: the header, then the bytes in pieces.
/// `signature`: see [`kctl_protocol::signature`]; empty for an unsigned plugin.
pub fn messages(
    package: &Package,
    bytes: &Bytes,
    signature: &str,
) -> impl Iterator<Item = UploadMessage> + use<> {
    std::iter::once(header(package, bytes.len() as u64, signature)).chain(chunks(bytes).map(chunk))
}

/// The first message, for an artifact of `size` bytes.
pub fn header(package: &Package, size: u64, signature: &str) -> UploadMessage {
    let header = UploadHeader {
        plugin: package.plugin.to_string(),
        version: package.version.clone(),
        digest: package.digest().to_string(),
        size,
        signature: signature.to_owned(),
        origin: package.origin.clone(),
        libraries: package.libraries.clone(),
        // A caller that uploads only for a dry run sets this. A later upload may then reuse the
        // version with other files.
        provisional: false,
    };
    UploadMessage {
        part: Some(Part::Header(header)),
    }
}

pub fn chunk(piece: Bytes) -> UploadMessage {
    UploadMessage {
        part: Some(Part::Chunk(piece.into())),
    }
}
