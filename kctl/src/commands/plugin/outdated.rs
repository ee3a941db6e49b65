//! `kctl plugin outdated`: compares installed plugins with the servers that they came from.

use std::cmp::Ordering;

use kctl_rocks::{Requirement, RockVersion};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::plural;
use kctl_shared::proto::v1::{PluginView, RockOrigin};
use kctl_source::{Offer, Servers};
use serde::Serialize;

use super::source::Terminal;
use crate::cli::OutdatedArgs;
use crate::command_context::CommandContext;
use crate::fail::Outcome;
use crate::output::Table;
use crate::query::all_plugins;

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

pub async fn run(ctx: &CommandContext, args: &OutdatedArgs) -> Outcome {
    let mut plugins = all_plugins(&ctx.client).await?;
    plugins.retain(|plugin| {
        args.group
            .as_ref()
            .is_none_or(|group| *group == plugin.group)
    });

    let mut servers = Servers::open(&args.servers.rocks_servers, &Terminal)?;
    let mut rows = Vec::new();
    let mut current = 0;
    let mut failure = None;
    for plugin in &plugins {
        match newest(plugin, &mut servers).await {
            Ok(offer) if order(&offer.file.version, plugin).is_gt() => {
                rows.push(row(plugin, offer))
            }
            Ok(_) => current += 1,
            Err(fault) => {
                eprintln!(
                    "▲ not checked {} in group {}: {}",
                    plugin.name, plugin.group, fault.message
                );
                failure =
                    failure.or(Some(fault).filter(|fault| fault.code != Code::ROCK_NOT_FOUND));
            }
        }
    }

    if !rows.is_empty() || !ctx.printer.is_table() {
        ctx.printer.many(
            &rows,
            |row| format!("plugin/{}", row.name),
            |_| table(&rows),
        )?;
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

/// The rock of a plugin: the recorded one, else one with a usual name. From here on, `servers` take it from its origin.
pub(super) async fn origin_of(
    plugin: &PluginView,
    servers: &mut Servers,
) -> Result<RockOrigin, Fault> {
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
pub(super) fn order(offered: &RockVersion, plugin: &PluginView) -> Ordering {
    let installed = plugin
        .origin
        .as_ref()
        .map_or(&plugin.version, |origin| &origin.version);
    RockVersion::parse(installed).map_or(Ordering::Greater, |installed| offered.compare(&installed))
}

/// The version of the new release. Revisions 0 and 1 of a rock would get the same one.
pub(super) fn release_version<'a>(offered: &'a RockVersion, plugin: &PluginView) -> &'a str {
    let is_taken = offered.release() == plugin.version && order(offered, plugin).is_gt();
    if is_taken {
        offered.as_str()
    } else {
        offered.release()
    }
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
    let head = ["NAME", "GROUP", "INSTALLED", "NEWEST", "ROCK", "SERVER"]
        .map(str::to_owned)
        .to_vec();
    let row = |r: &Outdated| {
        let installed = if r.pinned.is_empty() {
            r.installed.clone()
        } else {
            format!("{} (pinned)", r.installed)
        };
        vec![
            r.name.clone(),
            r.group.clone(),
            installed,
            r.newest.clone(),
            r.rock.clone(),
            r.server.clone(),
        ]
    };
    std::iter::once(head).chain(rows.iter().map(row)).collect()
}
