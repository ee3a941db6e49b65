//! Checks a release against the installed one, and against the version in its entry of
//! `_kctl.plugins`.

use std::collections::BTreeSet;

use kctl_kong_config::deck::PluginRequirement;
use kctl_package::{Package, without_revision};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{PluginView, RockOrigin};
use kctl_rocks::RockVersion;

pub(super) fn has_same_content(package: &Package, current: &PluginView) -> bool {
    // Without a rocks server, packing leaves out the libraries that the installed release has. The
    // digests then differ, even if the plugin's sources are the same.
    let lacks_libraries = package.libraries.is_empty() && !current.libraries.is_empty();
    if lacks_libraries && is_version_or_revision(&package.version, &current.version) {
        has_same_files_except_libraries(package, current)
    } else {
        package.digest().to_string() == current.digest
    }
}

/// Whether `version` is `other`, or a later revision of it, as `1.0-2` is of `1.0`.
fn is_version_or_revision(version: &str, other: &str) -> bool {
    version == other || without_revision(version) == other
}

/// Whether the installed release has every file of `package`, and no further file of the plugin
/// itself. It may have more modules (a package calls them `extras`), which count as libraries. So a
/// module that the author has deleted goes unnoticed.
fn has_same_files_except_libraries(package: &Package, current: &PluginView) -> bool {
    let installed: BTreeSet<_> = current
        .files
        .iter()
        .chain(&current.modules)
        .map(|file| (&file.path, file.sha256.clone()))
        .collect();
    package.files.len() == current.files.len()
        && package
            .files
            .iter()
            .chain(&package.extras)
            .all(|file| installed.contains(&(&file.entry.path, file.entry.sha256.to_string())))
}

/// Whether a release has the version that the entry asks for, if it asks for one. An entry with
/// `1.0` accepts every revision of the rock, such as `1.0-2`.
pub(super) fn has_version(
    entry: &PluginRequirement,
    version: &str,
    origin: Option<&RockOrigin>,
) -> bool {
    let Some(wanted_version) = &entry.version else {
        return true;
    };
    if is_version_or_revision(version, wanted_version) {
        return true;
    }
    let rock_version = origin.and_then(|origin| RockVersion::parse(&origin.version));
    match (rock_version, RockVersion::parse(wanted_version)) {
        (Some(rock_version), Some(wanted_version)) => rock_version.equals(&wanted_version),
        _ => false,
    }
}

pub(super) fn check_version(entry: &PluginRequirement, package: &Package) -> Result<(), Fault> {
    let found = &package.version;
    if has_version(entry, found, package.origin.as_ref()) {
        return Ok(());
    }
    let version = entry.version.as_deref().unwrap_or_default();
    let message = format!(
        "{}: the source of {} has version {found}, not {version}",
        entry.place, entry.name
    );
    Err(
        Fault::new(Code::CONFIG_PLUGIN_VERSION, message).hint(format!(
            "write `version: {found}` there, or correct the source"
        )),
    )
}
