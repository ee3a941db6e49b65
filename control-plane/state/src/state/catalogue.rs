//! Maintains the catalogue of releases, and checks whether a release may be registered or
//! installed.
//!
//! A release is identified by the digest of its files. A version never changes its content, the
//! plugins of a group must agree on the modules that they share, and a group may require
//! signatures.
//!
//! While a release was only rehearsed in a dry run (`provisional`), other content may take its
//! version. Once an operation has installed it, it is kept for an undo (`retained`).

use std::collections::BTreeSet;

use kctl_protocol::codes::Code;
use kctl_protocol::digest::{Digest, FileEntry};
use kctl_protocol::name::{GroupName, PluginName};
use kctl_protocol::signature;

use super::command::{Event, LogStamp, Rejection};
use super::model::{ClusterState, MAX_RELEASES, Release};

/// Checks that a version keeps its content.
///
/// # Errors
/// `VERSION_CONFLICT`.
pub fn ensure_same_content(
    state: &ClusterState,
    plugin: &PluginName,
    version: &str,
    digest: &Digest,
) -> Result<(), Rejection> {
    let other = state.releases.values().find(|release| {
        release.plugin == *plugin
            && release.version == version
            && release.digest != *digest
            && !is_replaceable(state, release)
    });
    match other {
        None => Ok(()),
        Some(other) => Err(Rejection::new(
            Code::VERSION_CONFLICT,
            format!(
                "{plugin} {version} exists already with other content ({} there, {digest} here)",
                other.digest
            ),
        )
        .hint(
            "a version never changes its content: raise VERSION in handler.lua or the version of \
             the rockspec, or name another with --as-version. A rockspec's revision counts from -2 \
             on, unless VERSION is newer",
        )),
    }
}

/// Whether the release is left from a dry run that has ended or never started.
fn is_replaceable(state: &ClusterState, release: &Release) -> bool {
    release.provisional
        && state
            .live_operations()
            .all(|operation| operation.release != release.digest)
}

/// Finds the path of a Lua module that keeps one Kong from loading both releases.
///
/// A release may bring modules outside of its plugin's directory (`extras`). All plugins in a Kong
/// share those, so two releases may bring the same module only with equal content.
pub fn find_conflict<'a>(one: &'a Release, other: &'a Release) -> Option<&'a str> {
    let module = find_differing_module(one, other)
        .or_else(|| find_module_inside(one, &other.plugin))
        .or_else(|| find_module_inside(other, &one.plugin))?;
    Some(&module.path)
}

fn find_differing_module<'a>(one: &'a Release, other: &Release) -> Option<&'a FileEntry> {
    one.extras.iter().find(|module| {
        other
            .extras
            .iter()
            .any(|copy| copy.path == module.path && copy.sha256 != module.sha256)
    })
}

/// Finds a module that `release` would put into the directory of another plugin.
fn find_module_inside<'a>(release: &'a Release, plugin: &PluginName) -> Option<&'a FileEntry> {
    let directory = format!("kong/plugins/{plugin}/");
    release
        .extras
        .iter()
        .find(|module| module.path.starts_with(&directory))
}

/// Checks that plugins of a group bring no conflicting modules. The installed releases of the
/// plugins in `replaced` do not count, because the same reload replaces them.
///
/// # Errors
/// `MODULE_CONFLICT`.
pub fn ensure_no_conflict(
    state: &ClusterState,
    group: &GroupName,
    digest: &Digest,
    replaced: &[PluginName],
) -> Result<(), Rejection> {
    let Some(release) = state.releases.get(digest) else {
        return Ok(());
    };
    let plugin = &release.plugin;
    let Some(group) = state.groups.get(group) else {
        return Ok(());
    };
    for (other, record) in group.plugins.iter().filter(|(name, _)| *name != plugin) {
        if let Some(installed) = &record.release
            && !replaced.contains(other)
        {
            ensure_compatible(state, release, other, installed)?;
        }
        // While the other plugin is being upgraded, nodes may also run its new release.
        if let Some(operation) = state.running_operation(record) {
            ensure_compatible(state, release, other, &operation.release)?;
        }
    }
    Ok(())
}

/// Checks that one Kong can load `release` together with one release of the plugin `other`.
fn ensure_compatible(
    state: &ClusterState,
    release: &Release,
    other: &PluginName,
    other_digest: &Digest,
) -> Result<(), Rejection> {
    let Some(other_release) = state.releases.get(other_digest) else {
        return Ok(());
    };
    let Some(path) = find_conflict(release, other_release) else {
        return Ok(());
    };
    let plugin = &release.plugin;
    let message = format!(
        "the module {path} of {plugin} conflicts with {other} {}",
        other_release.version
    );
    Err(Rejection::new(Code::MODULE_CONFLICT, message).hint(format!(
        "plugins that share a module change it together: \
         install releases of {plugin} and {other} with the same module in one \
         command, on the same nodes"
    )))
}

/// Checks that one of the group's signers signed the release. `new_signature`: a signature that is
/// not registered yet, or an empty text.
///
/// # Errors
/// As [`signature::check`].
pub fn ensure_signed(
    state: &ClusterState,
    group: &GroupName,
    plugin: &PluginName,
    digest: &Digest,
    new_signature: &str,
) -> Result<(), Rejection> {
    let Some(keys) = state.groups.get(group).map(|group| &group.signers) else {
        return Ok(());
    };
    let stored_signatures = state
        .releases
        .get(digest)
        .into_iter()
        .flat_map(|release| &release.signatures);
    let mut signatures: Vec<_> = stored_signatures.map(String::as_str).collect();
    if !new_signature.is_empty() {
        signatures.push(new_signature);
    }
    signature::check(keys, signatures, plugin, digest)
}

/// Adds a release to the catalogue, with all its signatures. If its digest is registered already,
/// that record keeps its own signatures and gains those of the upload, as far as it has room.
pub(super) fn register_release(
    state: &mut ClusterState,
    at: LogStamp,
    release: Release,
) -> Result<Vec<Event>, Rejection> {
    ensure_same_content(state, &release.plugin, &release.version, &release.digest)?;
    if state.releases.len() >= MAX_RELEASES && !state.releases.contains_key(&release.digest) {
        return Err(Rejection::new(
            Code::TOO_MANY_RELEASES,
            format!("the catalogue already holds {MAX_RELEASES} releases, the maximum"),
        )
        .hint("kctl plugin prune --keep 5"));
    }

    let event = Event::ReleaseRegistered {
        plugin: release.plugin.to_string(),
        version: release.version.clone(),
        digest: release.digest.to_string(),
    };

    let accepted_signatures = select_accepted_signatures(state, &release);
    // A dry run may have registered other files under this version, or the same files.
    drop_provisional_releases_of_version(state, &release);
    replace_provisional_record(state, at, &release);

    // If these files are registered already, keep that record, even if it has another version.
    let stored = state.releases.entry(release.digest).or_insert(Release {
        registered_at: at.proposed_at,
        retained: false,
        ..release
    });
    // Add the upload's signatures to a record that existed before. A new record has them already.
    let lacks_signatures = !accepted_signatures.is_subset(&stored.signatures);
    if lacks_signatures {
        stored.signatures.extend(accepted_signatures);
        if !state.former_format.keeps_stored_signatures() {
            evict_excess_signatures(stored);
        }
        // The desired state of a node includes the signatures of its releases.
        state.mark_specs_changed(at);
    }
    Ok(vec![event])
}

/// Whether the upload adds a signature to a registered release that is not provisional.
pub(super) fn adds_signature(state: &ClusterState, release: &Release) -> bool {
    state.releases.get(&release.digest).is_some_and(|stored| {
        !stored.provisional
            && !select_accepted_signatures(state, release).is_subset(&stored.signatures)
    })
}

/// The signatures of an upload that the catalogue accepts. A release has limited room for them.
fn select_accepted_signatures(state: &ClusterState, release: &Release) -> BTreeSet<String> {
    let mut signatures = release.signatures.clone();
    if state.former_format.keeps_stored_signatures() {
        signatures.retain(|signature| has_room_for_signature(state, release, signature));
    }
    signatures
}

/// Drops the other content that dry runs have left under the version of `release`.
/// [`ensure_same_content`] has checked that none of them still runs.
fn drop_provisional_releases_of_version(state: &mut ClusterState, release: &Release) {
    state.releases.retain(|digest, other| {
        let has_same_version = other.plugin == release.plugin && other.version == release.version;
        let is_replaced = other.provisional && has_same_version && *digest != release.digest;
        !is_replaced
    });
}

/// Lets `release` replace the record that a dry run has made of the same files. The record keeps
/// its signatures, and gets none from `release` here.
fn replace_provisional_record(state: &mut ClusterState, at: LogStamp, release: &Release) {
    if let Some(stored) = state.releases.get_mut(&release.digest)
        && stored.provisional
    {
        *stored = Release {
            registered_at: at.proposed_at,
            retained: false,
            signatures: std::mem::take(&mut stored.signatures),
            ..release.clone()
        };
        // The dry run may still run, and then the release is in a node's desired state.
        state.mark_specs_changed(at);
    }
}

fn evict_excess_signatures(release: &mut Release) {
    while release.signatures.len() > signature::MAX_KEYS_OR_SIGNATURES {
        release.signatures.pop_first();
    }
}

/// Whether the release takes one more signature.
///
/// A full release takes only the first signature by a key that some group accepts. So a user cannot
/// block a needed signature by filling the release with useless ones.
fn has_room_for_signature(state: &ClusterState, release: &Release, new_signature: &str) -> bool {
    let Some(stored_signatures) = state
        .releases
        .get(&release.digest)
        .map(|stored| &stored.signatures)
    else {
        return true;
    };
    if stored_signatures.len() < signature::MAX_KEYS_OR_SIGNATURES {
        return true;
    }
    let mut accepted_keys = state.groups.values().flat_map(|group| &group.signers);
    accepted_keys.any(|key| {
        let stored = stored_signatures.iter().map(String::as_str).collect();
        is_signed_by(release, key, vec![new_signature]) && !is_signed_by(release, key, stored)
    })
}

fn is_signed_by(release: &Release, key: &str, signatures: Vec<&str>) -> bool {
    let keys = BTreeSet::from([key.to_owned()]);
    signature::check(&keys, signatures, &release.plugin, &release.digest).is_ok()
}

/// Drops the release of a dry run, unless it is in use elsewhere.
pub(super) fn drop_if_replaceable(state: &mut ClusterState, digest: &Digest) {
    if state
        .releases
        .get(digest)
        .is_some_and(|release| is_replaceable(state, release))
    {
        state.releases.remove(digest);
    }
}

/// Drops releases of `plugin` that no group has, no running change needs and no operation ever
/// installed successfully. So a fixed plugin can be tried again under the same version.
pub(super) fn drop_unused_releases(state: &mut ClusterState, plugin: &PluginName) {
    let mut used = BTreeSet::new();
    for group in state.groups.values() {
        used.extend(
            group
                .plugins
                .values()
                .filter_map(|installed| installed.release),
        );
        for change in &group.changes {
            used.extend(change.pending_releases());
        }
    }
    for operation in state.live_operations() {
        used.insert(operation.release);
        used.extend(operation.previous);
    }
    state.releases.retain(|digest, release| {
        release.plugin != *plugin || release.retained || used.contains(digest)
    });
}
