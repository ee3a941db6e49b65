//! Reads the release that a dry run describes instead of uploading it, so that it meets the same
//! checks as in the install.

use kctl_kong_config::message::non_empty;
use kctl_protocol::digest::FileEntry;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1;
use kctl_protocol::spec::Runtime;
use kctl_protocol::time::Timestamp;
use kctl_state::state::model::Release;
use kctl_views::ViewSources;

use crate::{Decision, request};

/// The record that the upload would make, as far as checks read it. `None` if the request needs a
/// real upload, as an install and a rehearsal do, or describes no files.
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

    Ok(Some(Release {
        plugin: request::parse_plugin(&request.plugin)?,
        version: request.version.clone(),
        digest: request::parse_digest(&request.digest)?,
        files: parse_files(&contents.files)?,
        extras: parse_files(&contents.modules)?,
        signatures: non_empty(&request.signature).into_iter().collect(),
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

/// The warnings about a release that is not uploaded. For an uploaded one,
/// [`ViewSources::warnings`] finds the same.
pub fn list_warnings(
    sources: ViewSources<'_>,
    request: &v1::InstallRequest,
    decision: &Decision,
) -> Vec<String> {
    let Decision::Start(plan) = decision else {
        return Vec::new();
    };
    let mut warnings = Vec::new();
    if sources.state.releases.contains_key(&plan.release) {
        return warnings;
    }
    // Only a plugin in Go is built for CPU architectures.
    if !request.architectures.is_empty() {
        warnings.extend(sources.warn_of_skipped_plugin(plan, Runtime::Go));
    }
    if let Ok(Some(release)) = read_release(request) {
        // The ingress controller needs a restart if the schema changes.
        warnings.extend(sources.warn_of_stale_controller(plan, &release));
    }
    warnings
}
