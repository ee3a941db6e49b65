//! Decides where the release for an entry of `_kctl.plugins`, the list of plugins in a decK file,
//! comes from. An entry has a name, and may have a version and a source: a path, a URL or a rock.
//!
//! A path or a URL is packed every time, because its content may have changed. A version of a rock
//! never changes, so an installed one is fetched again only for `--lock`, which has to record it.

use kctl_client::{CommandContext, CommandOutcome, release};
use kctl_install::catalogue;
use kctl_install::check::PackedPlugin;
use kctl_install::source::args::RocksArgs;
use kctl_kong_config::deck::PluginRequirement;
use kctl_protocol::proto::v1::{PluginView, RockOrigin};
use kctl_rocks::{Requirement, RockVersion};
use kctl_source::SourceReference;

use super::matching::has_version;
use super::sources::{build_reference, find_rock};

/// Where the release for an entry comes from.
pub(super) enum ReleaseLocation {
    /// The installed release stays.
    Installed,
    /// The cluster has that version from an earlier upload.
    Stored(Box<PackedPlugin>),
    /// It has to be fetched and packed.
    Source {
        reference: SourceReference,
        /// For an entry without a source: the rock that was found by the plugin's name.
        found_rock: Option<RockOrigin>,
    },
}

/// `current` is the plugin as the group has it now.
pub(super) async fn locate_release(
    ctx: &CommandContext,
    entry: &PluginRequirement,
    current: Option<&PluginView>,
    rocks: &RocksArgs,
) -> CommandOutcome<ReleaseLocation> {
    let up_to_date_plugin =
        current.filter(|plugin| has_version(entry, &plugin.version, plugin.origin.as_ref()));
    let up_to_date_rock = up_to_date_plugin.and_then(|plugin| plugin.origin.as_ref());
    if entry.source.is_some() {
        let found_rock = None;
        return choose_source_or_installed(entry, found_rock, up_to_date_rock, rocks);
    }

    // Without a source, try the installed release, then an earlier upload, then a rocks server.
    let is_from_rock = current.is_some_and(|plugin| plugin.origin.is_some());
    let must_fetch_for_lock = is_from_rock && rocks.lock.is_some();
    if up_to_date_plugin.is_some() && !must_fetch_for_lock {
        return Ok(ReleaseLocation::Installed);
    }
    // A plugin that came from a rocks server keeps coming from there.
    if !is_from_rock && let Some(candidate) = download_stored(ctx, entry).await? {
        return Ok(ReleaseLocation::Stored(Box::new(candidate)));
    }
    let found_rock = find_rock(entry, current, &rocks.servers.rocks_servers).await?;
    choose_source_or_installed(entry, Some(found_rock), up_to_date_rock, rocks)
}

/// Chooses to fetch the entry's source or `found_rock`, unless that is the rock that the group runs
/// already. `up_to_date_rock` is the installed rock, if it has the entry's version.
fn choose_source_or_installed(
    entry: &PluginRequirement,
    found_rock: Option<RockOrigin>,
    up_to_date_rock: Option<&RockOrigin>,
    rocks: &RocksArgs,
) -> CommandOutcome<ReleaseLocation> {
    let mut reference = build_reference(entry, found_rock.as_ref())?;
    if let SourceReference::Rock(wanted) = &mut reference
        && let Some(installed) = up_to_date_rock
        && is_satisfied_by(wanted, installed)
    {
        let Some(lock_file) = &rocks.lock else {
            return Ok(ReleaseLocation::Installed);
        };
        // A new lock file must record the installed version, not the newest.
        if !lock_file.exists()
            && let Some(version) = RockVersion::parse(&installed.version)
        {
            *wanted = Requirement::exactly(&wanted.full_name(), version);
        }
    }
    Ok(ReleaseLocation::Source {
        reference,
        found_rock,
    })
}

/// Downloads the entry's version from the cluster, if an earlier upload has left it there.
async fn download_stored(
    ctx: &CommandContext,
    entry: &PluginRequirement,
) -> CommandOutcome<Option<PackedPlugin>> {
    let Some(version) = &entry.version else {
        return Ok(None);
    };
    let Some(stored) = catalogue::find_version(ctx, &entry.name, version).await else {
        return Ok(None);
    };
    let package = release::download(&ctx.client, &stored.digest, version).await?;
    Ok(Some(PackedPlugin {
        loaded: package.into(),
        signature: String::new(),
    }))
}

fn is_satisfied_by(wanted: &Requirement, origin: &RockOrigin) -> bool {
    wanted.matches_name(&origin.rock)
        && RockVersion::parse(&origin.version).is_some_and(|version| wanted.matches(&version))
}
