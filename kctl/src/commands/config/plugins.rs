//! Installs the plugins that a decK file asks for under `_kctl`, before their configurations.
//!
//! An entry there has a name, and may have a version and a source. The entries that the group does
//! not satisfy are sorted into requests, which are then resolved as by `kctl plugin install`.
//!
//! A decK file is Kong's declarative configuration. A source is a path, a URL or a *rock* (a
//! LuaRocks package). A *bundle* is an archive of rocks, and must be the first source of its
//! request.

use std::collections::BTreeMap;
use std::path::Path;

use kctl_kong_config::deck::PluginRequirement;
use kctl_package::Package;
use kctl_rocks::{Requirement, RockVersion};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::{PluginView, RockOrigin};
use kctl_source::{Options, PluginChoice, Reference, Request, Servers, find_installed};
use serde::Serialize;

use super::files::Files;
use crate::cli::{ApplyArgs, FlowArgs, ServerArgs};
use crate::command_context::CommandContext;
use crate::commands::plugin::change::group_name;
use crate::commands::plugin::install::{InstallOptions, ResolvedPlugin, resolve, roll_out};
use crate::commands::plugin::source::{Destination, Terminal};
use crate::fail::Outcome;
use crate::query::group_plugins;

/// A plugin to install before its configurations.
#[derive(Clone, Debug, Serialize)]
pub struct Install {
    pub plugin: String,
    /// The installed version; empty if there is none.
    pub from: String,
    pub to: String,
    /// A file that names a version asks for that one, even if it is older.
    #[serde(skip)]
    allow_downgrade: bool,
}

impl Install {
    pub fn render(&self) -> String {
        match self.from.as_str() {
            "" => format!("+ install {} {}\n", self.plugin, self.to),
            from => format!("~ install {} {from} → {}\n", self.plugin, self.to),
        }
    }
}

/// Entries that are fetched and resolved together.
struct EntryBatch<'a> {
    entries: Vec<&'a PluginRequirement>,
    request: Request,
}

impl<'a> EntryBatch<'a> {
    fn new(servers: &[String]) -> Self {
        let options = Options {
            servers: servers.to_vec(),
            ..Options::default()
        };
        Self {
            entries: Vec::new(),
            request: Request::new(options, Vec::new()),
        }
    }

    /// Adds an entry whose plugin comes from `reference`.
    fn add(&mut self, entry: &'a PluginRequirement, reference: Reference) {
        let name = match &reference {
            // The entry names the rock. The plugin inside it may have another name.
            Reference::Rock(rock) if rock.name == entry.name => None,
            _ => Some(entry.name.clone()),
        };
        let choice = PluginChoice {
            name,
            ..PluginChoice::default()
        };
        self.request.add(reference, Some(choice));
        self.entries.push(entry);
    }
}

/// Sorts entries into one shared batch, and a separate batch for each entry that cannot join it.
#[derive(Default)]
struct Batches<'a> {
    /// In the order of their first entries.
    all: Vec<EntryBatch<'a>>,
    /// The position of the shared batch in `all`, once it exists.
    shared_index: Option<usize>,
    /// The rocks in the shared batch, by name.
    shared_rocks: BTreeMap<String, Requirement>,
}

impl<'a> Batches<'a> {
    /// Assigns a source to a batch, and returns that batch.
    fn assign(
        &mut self,
        reference: &Reference,
        servers: &[String],
    ) -> Outcome<&mut EntryBatch<'a>> {
        if !self.can_share(reference, servers)? {
            let index = self.push_empty(servers);
            return Ok(&mut self.all[index]);
        }

        if let Reference::Rock(rock) = reference {
            self.shared_rocks
                .entry(rock.name.clone())
                .or_insert_with(|| rock.clone());
        }
        let index = match self.shared_index {
            Some(index) => index,
            None => self.push_empty(servers),
        };
        self.shared_index = Some(index);
        Ok(&mut self.all[index])
    }

    /// Appends an empty batch, and returns its position.
    fn push_empty(&mut self, servers: &[String]) -> usize {
        self.all.push(EntryBatch::new(servers));
        self.all.len() - 1
    }

    /// Whether a source can join the shared batch. A source that may be a bundle cannot.
    fn can_share(&self, reference: &Reference, servers: &[String]) -> Outcome<bool> {
        match reference {
            // A request can have only one version of a rock.
            Reference::Rock(rock) => {
                let shared_rock = self.shared_rocks.get(&rock.name);
                Ok(shared_rock.is_none_or(|shared| shared == rock))
            }
            Reference::Path(path) => {
                let is_directory_or_rock = path.is_dir()
                    || path
                        .extension()
                        .is_some_and(|e| e == "rock" || e == "rockspec");
                // A request that names a rock downloads the dependencies of all its sources. Those
                // of a local plugin may only come from servers that the user chose.
                Ok(is_directory_or_rock && Servers::open(servers, &Terminal)?.is_chosen_by_user())
            }
            Reference::Url(_) => Ok(false),
        }
    }
}

/// The plugins that the cluster lacks, or has in another version: as lines of a plan, and packed
/// for [`install`].
///
/// # Errors
/// Those of packing; `CONFIG_PLUGIN_VERSION` if a source has another version than the file asks
/// for.
pub async fn resolve_missing(
    ctx: &CommandContext,
    files: &Files,
    servers: &ServerArgs,
) -> Outcome<(Vec<Install>, Vec<ResolvedPlugin>)> {
    let mut installs = Vec::new();
    let mut resolved = Vec::new();
    if files.plugins.is_empty() {
        return Ok((installs, resolved));
    }

    let group = group_name(&files.request.group);
    let installed = group_plugins(ctx, group).await?;
    let destination = Destination {
        cluster: Some((ctx, group)),
        kong: None,
        may_ask: false,
    };
    let batches = batch_missing_entries(files, &installed, &servers.rocks_servers).await?;
    for EntryBatch { entries, request } in batches {
        for plugin in resolve(request, &destination, None).await? {
            let package = &plugin.loaded.package;
            let entry = find_entry(&entries, package);
            check_version(entry, package)?;

            // An entry looks missing if it names a rock, but the rock's plugin was installed from
            // a path under another name. Skip that entry if the group has the very same release.
            let current = find_installed(&installed, package.plugin.as_str());
            let has_release =
                current.is_some_and(|current| current.digest == package.digest().to_string());
            let is_entry_name_unknown = find_installed(&installed, &entry.name).is_none();
            if has_release && is_entry_name_unknown {
                continue;
            }
            installs.push(Install {
                plugin: package.plugin.to_string(),
                from: current
                    .map(|current| current.version.clone())
                    .unwrap_or_default(),
                to: package.version.clone(),
                allow_downgrade: entry.version.is_some(),
            });
            resolved.push(plugin);
        }
    }
    Ok((installs, resolved))
}

/// Finds the entry that asked for `package`, by the name of the plugin or of its rock. Falls back
/// on the first entry.
fn find_entry<'a>(entries: &[&'a PluginRequirement], package: &Package) -> &'a PluginRequirement {
    let by_name = entries
        .iter()
        .find(|entry| entry.name == package.plugin.as_str());
    let by_rock = package.origin.as_ref().and_then(|origin| {
        entries
            .iter()
            .find(|entry| Requirement::any(&entry.name).matches_name(&origin.rock))
    });
    by_name.or(by_rock).unwrap_or(&entries[0])
}

/// Builds the requests for the entries that the group does not satisfy. Plugins may share
/// libraries, so as many entries as possible share one request.
async fn batch_missing_entries<'a>(
    files: &'a Files,
    installed: &[PluginView],
    servers: &[String],
) -> Outcome<Vec<EntryBatch<'a>>> {
    let mut batches = Batches::default();
    for entry in &files.plugins {
        let installed_plugin = find_installed(installed, &entry.name);
        if installed_plugin
            .is_some_and(|plugin| has_version(entry, &plugin.version, plugin.origin.as_ref()))
        {
            continue;
        }

        let found_rock = match entry.source {
            Some(_) => None,
            None => Some(find_rock(entry, installed_plugin, servers).await?),
        };
        let reference = build_reference(entry, found_rock.as_ref())?;

        let batch = batches.assign(&reference, servers)?;
        batch.add(entry, reference);
        // The upgrade of an installed plugin must come from the server on which its rock was found.
        if installed_plugin.is_some()
            && let Some(origin) = found_rock
        {
            batch.request.add_origin(origin);
        }
    }
    Ok(batches.all)
}

/// Whether a release has the version that the entry asks for, if it asks for one. An entry with
/// `1.0` accepts every revision of the rock, such as `1.0-2`.
fn has_version(entry: &PluginRequirement, version: &str, origin: Option<&RockOrigin>) -> bool {
    let Some(wanted_version) = &entry.version else {
        return true;
    };
    if wanted_version == version {
        return true;
    }
    let rock_version = origin.and_then(|origin| RockVersion::parse(&origin.version));
    match (rock_version, RockVersion::parse(wanted_version)) {
        (Some(rock_version), Some(wanted_version)) => rock_version.equals(&wanted_version),
        _ => false,
    }
}

fn check_version(entry: &PluginRequirement, package: &Package) -> Result<(), Fault> {
    let found = &package.version;
    if has_version(entry, found, package.origin.as_ref()) {
        return Ok(());
    }
    let version = entry.version.as_deref().unwrap_or_default();
    let message = format!(
        "{}: the source of {} has version {found}, not {version}",
        entry.place, entry.name
    );
    Err(Fault::new(Code::CONFIG_PLUGIN_VERSION, message).hint("correct the version or the source"))
}

/// Says where to fetch an entry from: its source, relative to its file, else the rock in `found`.
fn build_reference(entry: &PluginRequirement, found: Option<&RockOrigin>) -> Outcome<Reference> {
    let directory = Path::new(&entry.place.file)
        .parent()
        .unwrap_or(Path::new(""));
    let reference = match found {
        Some(found) => Reference::Rock(Requirement::any(&found.rock)),
        None => Reference::parse(
            Path::new(entry.source.as_deref().unwrap_or_default()),
            directory,
        )?,
    };
    if let Reference::Rock(rock) = &reference
        && rock.is_any()
        && let Some(version) = entry.version.as_deref().and_then(RockVersion::parse)
    {
        return Ok(Reference::Rock(Requirement::exactly(
            &rock.full_name(),
            version,
        )));
    }
    Ok(reference)
}

/// The rock of an entry without a source: that of the installed plugin, else one with a usual name.
async fn find_rock(
    entry: &PluginRequirement,
    installed_plugin: Option<&PluginView>,
    servers: &[String],
) -> Outcome<RockOrigin> {
    if let Some(origin) = installed_plugin.and_then(|plugin| plugin.origin.clone()) {
        return Ok(origin);
    }
    let found = Servers::open(servers, &Terminal)?
        .find_rock_for_plugin(&entry.name, installed_plugin.is_some())
        .await?;
    found.ok_or_else(|| {
        let message = format!(
            "{}: {} is not installed, and the file names no source",
            entry.place, entry.name
        );
        let hint = "add `source` with a path, a URL or the name of a rock; \
            or name its server with --rocks-server";
        Fault::new(Code::CONFIG_PLUGIN_NOT_ENABLED, message)
            .hint(hint)
            .into()
    })
}

/// Installs the plugins and waits for them: together, so that every node reloads once.
pub async fn install(
    ctx: &CommandContext,
    files: &Files,
    installs: &[Install],
    plugins: Vec<ResolvedPlugin>,
    args: &ApplyArgs,
) -> Outcome {
    let flow = FlowArgs {
        request_id: None,
        detach: false,
        yes: true,
        ..args.flow.clone()
    };
    let mut options = InstallOptions::for_group(group_name(&files.request.group), flow)?;
    options.request.allow_downgrade = installs.iter().any(|install| install.allow_downgrade);
    options
        .request
        .policy
        .get_or_insert_default()
        .no_traffic_check = args.watch.no_traffic_check;
    options.request.force_config = args.force_config;
    roll_out(ctx, plugins, &options).await
}
