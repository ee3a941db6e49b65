//! The plugins that a file asks for with `_kctl`: which of them are missing, and their installation.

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
    pub fn text(&self) -> String {
        match self.from.as_str() {
            "" => format!("+ install {} {}\n", self.plugin, self.to),
            from => format!("~ install {} {from} → {}\n", self.plugin, self.to),
        }
    }
}

/// The plugins that the cluster lacks, or has in another version: as lines of a plan, and packed for [`install`].
///
/// # Errors
/// Those of packing; `CONFIG_PLUGIN_VERSION` if a source has another version than the file asks for.
pub async fn missing(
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
    for (entries, request) in requests(files, &installed, &servers.rocks_servers).await? {
        for plugin in resolve(request, &destination, None).await? {
            let package = &plugin.loaded.package;
            let by_rock = |wanted: &&&PluginRequirement| {
                package
                    .origin
                    .iter()
                    .any(|origin| Requirement::any(&wanted.name).accepts(&origin.rock))
            };
            let by_name = entries
                .iter()
                .find(|wanted| wanted.name == package.plugin.as_str());
            let wanted = by_name
                .or_else(|| entries.iter().find(by_rock))
                .unwrap_or(&entries[0]);
            check_version(wanted, package)?;

            // A file may name a rock whose plugin was first installed from a path.
            let before = find_installed(&installed, package.plugin.as_str());
            if before.is_some_and(|before| before.digest == package.digest().to_string())
                && find_installed(&installed, &wanted.name).is_none()
            {
                continue;
            }
            installs.push(Install {
                plugin: package.plugin.to_string(),
                from: before
                    .map(|before| before.version.clone())
                    .unwrap_or_default(),
                to: package.version.clone(),
                allow_downgrade: wanted.version.is_some(),
            });
            resolved.push(plugin);
        }
    }
    Ok((installs, resolved))
}

/// The requests for the entries that the group does not satisfy. Plugins may share libraries, so one request has all entries whose
/// dependencies kctl resolves. A source that may be a bundle needs its own.
async fn requests<'a>(
    files: &'a Files,
    installed: &[PluginView],
    servers: &[String],
) -> Outcome<Vec<(Vec<&'a PluginRequirement>, Request)>> {
    let options = Options {
        servers: servers.to_vec(),
        ..Options::default()
    };
    let empty = || (Vec::new(), Request::new(options.clone(), Vec::new()));
    let mut requests = Vec::new();
    let mut shared = None;
    let mut rocks = BTreeMap::new();
    for wanted in &files.plugins {
        let present = find_installed(installed, &wanted.name);
        if present
            .is_some_and(|plugin| has_version(wanted, &plugin.version, plugin.origin.as_ref()))
        {
            continue;
        }

        let found = match wanted.source {
            Some(_) => None,
            None => Some(rock_of(wanted, present, servers).await?),
        };
        let reference = reference_of(wanted, found.as_ref())?;
        let is_shared = match &reference {
            // A request has one version of each rock.
            Reference::Rock(rock) => {
                *rocks
                    .entry(rock.name.clone())
                    .or_insert_with(|| rock.clone())
                    == *rock
            }
            Reference::Path(path) => {
                (path.is_dir()
                    || path
                        .extension()
                        .is_some_and(|e| e == "rock" || e == "rockspec"))
                    && Servers::open(servers, &Terminal)?.is_named()
            }
            Reference::Url(_) => false,
        };
        let at = if is_shared {
            *shared.get_or_insert(requests.len())
        } else {
            requests.len()
        };
        if at == requests.len() {
            requests.push(empty());
        }

        let (entries, request) = &mut requests[at];
        let is_named_by_rock =
            matches!(&reference, Reference::Rock(rock) if rock.name == wanted.name);
        let name = Some(wanted.name.clone()).filter(|_| !is_named_by_rock);
        request.add(
            reference,
            Some(PluginChoice {
                name,
                ..PluginChoice::default()
            }),
        );
        found
            .filter(|_| present.is_some())
            .into_iter()
            .for_each(|origin| request.add_origin(origin));
        entries.push(wanted);
    }
    Ok(requests)
}

/// Whether a release has the version that the file asks for. Without a revision, that is any revision of a rock.
fn has_version(wanted: &PluginRequirement, version: &str, origin: Option<&RockOrigin>) -> bool {
    let Some(wanted) = &wanted.version else {
        return true;
    };
    let rock = origin.and_then(|origin| RockVersion::parse(&origin.version));
    wanted == version
        || rock
            .zip(RockVersion::parse(wanted))
            .is_some_and(|(rock, wanted)| rock.equals(&wanted))
}

fn check_version(wanted: &PluginRequirement, package: &Package) -> Result<(), Fault> {
    let found = &package.version;
    let differs = !has_version(wanted, found, package.origin.as_ref());
    let Some(version) = wanted.version.as_ref().filter(|_| differs) else {
        return Ok(());
    };
    let message = format!(
        "{}: the source of {} has version {found}, not {version}",
        wanted.place, wanted.name
    );
    Err(Fault::new(Code::CONFIG_PLUGIN_VERSION, message).hint("correct the version or the source"))
}

/// `found`: the rock of an entry without a source.
fn reference_of(wanted: &PluginRequirement, found: Option<&RockOrigin>) -> Outcome<Reference> {
    let directory = Path::new(&wanted.place.file)
        .parent()
        .unwrap_or(Path::new(""));
    let reference = match found {
        Some(found) => Reference::Rock(Requirement::any(&found.rock)),
        None => Reference::parse(
            Path::new(wanted.source.as_deref().unwrap_or_default()),
            directory,
        )?,
    };
    Ok(
        match (
            reference,
            wanted.version.as_deref().and_then(RockVersion::parse),
        ) {
            (Reference::Rock(rock), Some(version)) if rock.is_any() => {
                Reference::Rock(Requirement::exactly(&rock.full_name(), version))
            }
            (reference, _) => reference,
        },
    )
}

/// The rock of an entry without a source: that of the installed plugin, else one with a usual name.
async fn rock_of(
    wanted: &PluginRequirement,
    present: Option<&PluginView>,
    servers: &[String],
) -> Outcome<RockOrigin> {
    if let Some(origin) = present.and_then(|plugin| plugin.origin.clone()) {
        return Ok(origin);
    }
    let found = Servers::open(servers, &Terminal)?
        .rock_for_plugin(&wanted.name, present.is_some())
        .await?;
    found.ok_or_else(|| {
        let message =
            format!("{}: {} is not installed, and the file names no source", wanted.place, wanted.name);
        let hint =
            "add `source` with a path, a URL or the name of a rock; or name its server with --rocks-server";
        Fault::new(Code::CONFIG_PLUGIN_NOT_ENABLED, message).hint(hint).into()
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
