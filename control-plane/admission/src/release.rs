//! Checks an upload against its header, and builds the record of its release.
//!
//! An origin names the rock and the rocks server that the plugin, or a library packed with it, came
//! from.

use kctl_kong_config::message::non_empty;
use kctl_package::{MAX_VERSION, Package, PackagedFile, is_version};
use kctl_protocol::codes::Code;
use kctl_protocol::digest::{Digest, FileEntry};
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use kctl_protocol::proto::v1;
use kctl_protocol::signature;
use kctl_protocol::time::Timestamp;
use kctl_state::state::model::{Release, RockOrigin};
use kctl_state::state::operation::Operation;
use kctl_state::state::{ClusterState, ensure_signed};

use crate::request;

/// Bytes of each text of an origin.
const MAX_ORIGIN_BYTES: usize = 512;
/// Libraries of a release. Real plugins have fewer than twenty.
const MAX_LIBRARIES: usize = 256;

/// Checks that the header describes the package, and builds the release's record.
pub fn validate(
    package: &Package,
    header: &v1::UploadHeader,
    now: Timestamp,
) -> Result<Release, Fault> {
    let plugin = request::parse_plugin(&header.plugin)?;
    let digest = request::parse_digest(&header.digest)?;
    check_header(package, header, &plugin, digest)?;

    Ok(Release {
        plugin,
        version: header.version.clone(),
        digest,
        files: list_entries(&package.files),
        registered_at: now,
        // The first operation that succeeds with the release sets this.
        retained: false,
        provisional: header.provisional,
        extras: list_entries(&package.extras),
        nginx: package.nginx_settings()?,
        signatures: non_empty(&header.signature).into_iter().collect(),
        origin: header
            .origin
            .clone()
            .map(parse_origin)
            .transpose()?
            .map(Box::new),
        libraries: header
            .libraries
            .iter()
            .cloned()
            .map(parse_origin)
            .collect::<Result<_, _>>()?,
    })
}

/// `plugin` and `digest` are the parsed fields of `header`.
fn check_header(
    package: &Package,
    header: &v1::UploadHeader,
    plugin: &PluginName,
    digest: Digest,
) -> Result<(), Fault> {
    if !is_version(&header.version) {
        return Err(Fault::new(
            Code::VERSION_INVALID,
            format!("{:?} is not a version", header.version),
        )
        .hint(format!(
            "1 to {MAX_VERSION} letters, digits, `.`, `_`, `+`, `-`"
        )));
    }

    if package.digest() != digest || package.plugin != *plugin {
        return Err(Fault::new(
            Code::DIGEST_MISMATCH,
            format!(
                "the header does not match the uploaded bytes, which have the digest {} and the \
                 plugin {}",
                package.digest(),
                package.plugin
            ),
        )
        .hint("send it again"));
    }
    if !header.signature.is_empty() {
        signature::check_format(&header.signature)?;
    }
    if header.libraries.len() > MAX_LIBRARIES {
        let message = format!("the header names more than {MAX_LIBRARIES} libraries");
        return Err(Fault::new(Code::BAD_UPLOAD, message).hint("upload it without their origins"));
    }

    Ok(())
}

fn parse_origin(origin: v1::RockOrigin) -> Result<RockOrigin, Fault> {
    let v1::RockOrigin {
        rock,
        version,
        server,
    } = origin;
    let is_plain =
        |text: &&String| text.len() <= MAX_ORIGIN_BYTES && !text.contains(char::is_control);
    if ![&rock, &version, &server].iter().all(is_plain) {
        let message = format!(
            "a text of the origin has control characters or more than {MAX_ORIGIN_BYTES} bytes"
        );
        return Err(Fault::new(Code::BAD_UPLOAD, message).hint("upload it without an origin"));
    }
    Ok(RockOrigin {
        rock,
        version,
        server,
    })
}

/// Whether the cluster has the operation's release, with a signature if the group needs one.
/// If not, a dry run must skip the state machine, which would reject the operation for that.
pub fn is_uploaded(state: &ClusterState, operation: &Operation) -> bool {
    let Operation {
        group,
        plugin,
        release,
        ..
    } = operation;
    let no_new_signature = "";
    // A release that only dry runs have uploaded or used does not count.
    let record = state.releases.get(release);
    record.is_some_and(|record| !record.provisional)
        && ensure_signed(state, group, plugin, release, no_new_signature).is_ok()
}

fn list_entries(files: &[PackagedFile]) -> Vec<FileEntry> {
    files.iter().map(|file| file.entry.clone()).collect()
}
