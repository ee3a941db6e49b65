//! Reads the release that a dry run *declares* instead of uploading it, so that it meets the same
//! checks as in the install.

use kctl_protocol::digest::FileEntry;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1;
use kctl_protocol::time::Timestamp;
use kctl_state::state::model::Release;

use crate::request;

/// The record that the upload would make, as far as checks read it. `None` if the request needs a
/// real upload, or declares no files.
///
/// # Errors
/// `INVALID_DIGEST`, and those of an invalid name.
pub fn read_release(request: &v1::InstallRequest) -> Result<Option<Release>, Fault> {
    if !request.dry_run || request.rehearse {
        return Ok(None);
    }
    let Some(contents) = &request.contents else {
        return Ok(None);
    };
    let signature = (!request.signature.is_empty()).then(|| request.signature.clone());
    Ok(Some(Release {
        plugin: request::parse_plugin(&request.plugin)?,
        version: request.version.clone(),
        digest: request::parse_digest(&request.digest)?,
        files: parse_files(&contents.files)?,
        extras: parse_files(&contents.modules)?,
        signatures: signature.into_iter().collect(),
        registered_at: Timestamp(0),
        retained: false,
        provisional: false,
        nginx: Vec::new(),
        origin: None,
        libraries: Vec::new(),
    }))
}

fn parse_files(files: &[v1::FileView]) -> Result<Vec<FileEntry>, Fault> {
    files
        .iter()
        .map(|file| {
            Ok(FileEntry {
                path: file.path.clone(),
                sha256: request::parse_digest(&file.sha256)?,
                size: file.size,
            })
        })
        .collect()
}
