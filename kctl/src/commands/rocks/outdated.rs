//! `kctl plugin outdated` and `upgrade`: compare installed plugins with the servers that they came from.

use std::cmp::Ordering;
use std::path::{Path, PathBuf};

use kctl_rocks::{Requirement, RockVersion};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::plural;
use kctl_shared::proto::v1::{PluginView, RockOrigin};
use serde::Serialize;

use crate::cli::{InstallArgs, OutdatedArgs};
use crate::commands::change::group_name;
use crate::commands::read::{all_plugins, get_plugin, group_plugins};
use crate::commands::source::SourceRequest;
use crate::commands::{CommandContext, config, release};
use crate::fail::{CliError, Outcome};
use crate::instance::Changes;
use crate::output::Table;
use crate::rocks::{Offer, Reference, Servers};

#[derive(Serialize)]
struct Outdated {
    name: String,
    group: String,
    installed: String,
    newest: String,
    rock: String,
    server: String,
    /// The version that the plugin is pinned to; else empty.
    pinned: String,
}

/// Finds a plugin by its own name, else by the name of its rock.
pub fn find_installed<'a>(plugins: &'a [PluginView], name: &str) -> Option<&'a PluginView> {
    let rock = Requirement::any(name);
    let by_rock =
        || plugins.iter().find(|plugin| plugin.origin.iter().any(|origin| rock.accepts(&origin.rock)));
    plugins.iter().find(|plugin| plugin.name == name).or_else(by_rock)
}

pub async fn outdated(ctx: &CommandContext, args: &OutdatedArgs) -> Outcome {
    let mut plugins = all_plugins(&ctx.client).await?;
    plugins.retain(|plugin| args.group.as_ref().is_none_or(|group| *group == plugin.group));

    let mut servers = Servers::open(&args.servers)?;
    let (mut rows, mut current, mut failure) = (Vec::new(), 0, None);
    for plugin in &plugins {
        match newest(plugin, &mut servers).await {
            Ok(offer) if order(&offer.file.version, plugin).is_gt() => rows.push(row(plugin, offer)),
            Ok(_) => current += 1,
            Err(fault) => {
                eprintln!("▲ not checked {} in group {}: {}", plugin.name, plugin.group, fault.message);
                failure = failure.or(Some(fault).filter(|fault| fault.code != Code::ROCK_NOT_FOUND));
            }
        }
    }

    if !rows.is_empty() || !ctx.printer.is_table() {
        ctx.printer.many(&rows, |row| format!("plugin/{}", row.name), |_| table(&rows))?;
    } else if current == plugins.len() {
        ctx.printer.text("✔ no plugin has a newer version\n")?;
    } else {
        ctx.printer.text(&format!(
            "{current} of {} checked; none has a newer version\n",
            plural::count(plugins.len(), "plugin")
        ))?;
    }
    failure.map_or(Ok(()), |fault| Err(fault.into()))
}

pub async fn upgrade(ctx: &CommandContext, mut args: InstallArgs) -> Outcome {
    if args.source.instance.is_some() || args.source.name.is_some() {
        let message = "an upgrade keeps the plugin's name, so it takes neither --as nor --name";
        return Err(CliError::usage(
            Code::NAME_MISMATCH,
            message,
            "for another plugin or instance, use kctl plugin install",
        ));
    }
    let (name, version, others) = words(&args)?;
    let group = group_name(args.target.group.as_deref().unwrap_or_default()).to_owned();
    let plugins = group_plugins(ctx, &group).await?;
    let plugin = match find_installed(&plugins, &name) {
        Some(plugin) => plugin.clone(),
        None if name.contains('/') => {
            let message = format!("no plugin of group {group} was installed from the rock {name}");
            let hint = format!("kctl plugin list; or kctl plugin install {name} --group {group}");
            return Err(Fault::new(Code::PLUGIN_NOT_INSTALLED, message).hint(hint).into());
        }
        None => get_plugin(ctx, &name, &group).await?,
    };

    let mut servers = Servers::open(&args.source.rocks.servers)?;
    let origin = origin_of(&plugin, &mut servers).await?;
    let wanted = match version {
        Some(version) => Requirement::exactly(&origin.rock, version),
        None => {
            let Offer { file, server } = servers.choose(&Requirement::any(&origin.rock)).await?;
            if order(&file.version, &plugin).is_le() {
                let (name, version) = (&plugin.name, &plugin.version);
                let line = format!(
                    "✔ {name} {version} is up to date: the newest on {} is {}\n",
                    server.label, file.version
                );
                return ctx.printer.one(&None::<()>, &format!("plugin/{name}"), || line);
            }
            Requirement::exactly(&origin.rock, file.version)
        }
    };

    if let Some(version) =
        wanted.version().filter(|version| release_version(version, &plugin) != version.release())
    {
        args.source.as_version.get_or_insert_with(|| version.to_string());
    }
    if !args.target.all_nodes && args.target.nodes.is_empty() {
        args.target.all_nodes = plugin.target_nodes.is_empty();
        args.target.nodes = plugin.target_nodes;
    }
    let changes = Changes::of(&release::download(&ctx.client, &plugin.digest, &plugin.version).await?);
    args.source.priority = args.source.priority.or(changes.priority);
    args.source.instance = changes.original.is_some().then(|| plugin.name.clone());
    args.source.name = changes.original.or(Some(plugin.name));

    let references = std::iter::once(Reference::Rock(wanted)).chain(others).collect();
    let request =
        SourceRequest::new(args.source.clone(), references).with_origin(Some(origin)).renewing_lock();
    config::install_and_apply(ctx, args, request).await
}

/// The plugin's name, its version and the further sources.
fn words(args: &InstallArgs) -> Result<(String, Option<RockVersion>, Vec<Reference>), Fault> {
    let first = &args.source.reference;
    let word = |word: &Path| match Reference::rock(&word.to_string_lossy())? {
        // The plugin's own directory may be here.
        Some(rock) if word == first => Ok(Reference::Rock(rock)),
        _ => Reference::parse(word, Path::new("")),
    };
    let all = std::iter::once(first).chain(&args.source.dependencies).map(PathBuf::as_path);
    let mut references = Reference::parse_all(all, word)?;

    let Reference::Rock(plugin) = references.remove(0) else {
        return Err(Fault::new(
            Code::NAME_INVALID,
            format!("{} is not the name of a plugin", first.display()),
        )
        .hint("to upgrade from a path or a URL, use kctl plugin install"));
    };
    // The name of a plugin may have capitals.
    let name = first.to_string_lossy().split('@').next().unwrap_or_default().to_owned();
    Ok((name, plugin.version().cloned(), references))
}

/// The rock of a plugin: the recorded one, else one with a usual name. From here on, `servers` take it from its origin.
async fn origin_of(plugin: &PluginView, servers: &mut Servers) -> Result<RockOrigin, Fault> {
    let name = &plugin.name;
    servers.forget_origins();
    let origin = match &plugin.origin {
        Some(origin) => origin.clone(),
        None => servers.rock_for_plugin(name, true).await?.ok_or_else(|| {
            let message = format!(
                "{name} was not installed by name, and no server of --rocks-server has a rock of its name"
            );
            Fault::new(Code::ROCK_NOT_FOUND, message)
                .hint("name its server, or install its rock: kctl plugin install ROCK")
        })?,
    };
    servers.remember(&origin)?;
    Ok(origin)
}

async fn newest(plugin: &PluginView, servers: &mut Servers) -> Result<Offer, Fault> {
    let wanted = Requirement::any(&origin_of(plugin, servers).await?.rock);
    servers.choose(&wanted).await
}

/// Compares a version on a server with the installed one. Without a rock, that has no revision, so every revision equals it.
fn order(offered: &RockVersion, plugin: &PluginView) -> Ordering {
    let installed = plugin.origin.as_ref().map_or(&plugin.version, |origin| &origin.version);
    RockVersion::parse(installed).map_or(Ordering::Greater, |installed| offered.compare(&installed))
}

/// The version of the new release. Revisions 0 and 1 of a rock would get the same one.
fn release_version<'a>(offered: &'a RockVersion, plugin: &PluginView) -> &'a str {
    let is_taken = offered.release() == plugin.version && order(offered, plugin).is_gt();
    if is_taken { offered.as_str() } else { offered.release() }
}

fn row(plugin: &PluginView, offer: Offer) -> Outdated {
    Outdated {
        name: plugin.name.clone(),
        group: plugin.group.clone(),
        installed: plugin.version.clone(),
        newest: release_version(&offer.file.version, plugin).to_owned(),
        rock: offer.rock(),
        server: offer.server.label,
        pinned: plugin.pinned.clone(),
    }
}

fn table(rows: &[Outdated]) -> Table {
    let head = ["NAME", "GROUP", "INSTALLED", "NEWEST", "ROCK", "SERVER"].map(str::to_owned).to_vec();
    let row = |r: &Outdated| {
        let installed =
            if r.pinned.is_empty() { r.installed.clone() } else { format!("{} (pinned)", r.installed) };
        vec![r.name.clone(), r.group.clone(), installed, r.newest.clone(), r.rock.clone(), r.server.clone()]
    };
    std::iter::once(head).chain(rows.iter().map(row)).collect()
}
