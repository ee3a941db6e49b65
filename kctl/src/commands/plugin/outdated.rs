//! `kctl plugin outdated`: compares installed plugins with the servers that they came from.

use std::cmp::Ordering;

use kctl_client::names::{NameKind, explain_empty_list};
use kctl_client::output::{Table, build_table};
use kctl_client::query::all_plugins;
use kctl_client::{CommandContext, CommandOutcome, plain_note};
use kctl_install::source::Terminal;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::{PluginView, RockOrigin};
use kctl_rocks::{Requirement, RockVersion};
use kctl_source::{Offer, Servers};
use serde::Serialize;

use crate::cli::OutdatedArgs;

#[derive(Serialize)]
struct OutdatedPlugin {
    name: String,
    group: String,
    installed: String,
    newest: String,
    rock: String,
    server: String,
    /// The version that `kctl plugin pin` holds the plugin at; else empty.
    pinned: String,
}

pub(crate) async fn run(ctx: &CommandContext, args: &OutdatedArgs) -> CommandOutcome {
    let mut plugins = all_plugins(&ctx.client).await?;
    if let Some(group) = &args.group {
        plugins.retain(|plugin| *group == plugin.group);
        if plugins.is_empty() {
            explain_empty_list(ctx, NameKind::Group, group).await;
        }
    }

    let mut servers = Servers::open(&args.servers.rocks_servers, &Terminal)?;
    let mut rows = Vec::new();
    let mut up_to_date_count = 0;
    let mut first_error = None;
    for plugin in &plugins {
        match find_newest(plugin, &mut servers).await {
            Ok(offer) if compare_with_installed(&offer.file.version, plugin).is_gt() => {
                rows.push(describe_outdated(plugin, offer))
            }
            Ok(_) => up_to_date_count += 1,
            Err(fault) => {
                plain_note!(
                    "▲ not checked {} in group {}: {}",
                    plugin.name,
                    plugin.group,
                    fault.message
                );
                // A plugin that no server offers does not fail the command.
                if fault.code != Code::ROCK_NOT_FOUND {
                    first_error.get_or_insert(fault);
                }
            }
        }
    }

    // Programs get the list even if it is empty; people get a sentence instead.
    if !rows.is_empty() || !ctx.printer.is_table() {
        ctx.printer.print_list(
            &rows,
            |row| format!("plugin/{}", row.name),
            |_| table(&rows),
        )?;
    } else if up_to_date_count == plugins.len() {
        ctx.printer
            .print_text("✔ no plugin has a newer version\n")?;
    } else {
        ctx.printer.print_text(&format!(
            "{up_to_date_count} of {} checked; none has a newer version\n",
            plural::count(plugins.len(), "plugin")
        ))?;
    }
    first_error.map_or(Ok(()), |fault| Err(fault.into()))
}

/// Finds the rock of a plugin: the recorded one, else one named after the plugin. Also makes
/// `servers` take that rock from its original server.
pub(super) async fn find_origin(
    plugin: &PluginView,
    servers: &mut Servers,
) -> Result<RockOrigin, Fault> {
    // An earlier call may have tied a rock to another plugin's server. Undo that first.
    servers.forget_origins();
    let origin = match &plugin.origin {
        Some(origin) => origin.clone(),
        None => find_rock_by_name(&plugin.name, servers).await?,
    };
    servers.pin_to_origin(&origin)?;
    Ok(origin)
}

/// Guesses the rock, such as `kong-plugin-NAME`. Anyone may publish that name on the public server,
/// so for an installed plugin that server counts only if the command line names it.
async fn find_rock_by_name(name: &str, servers: &mut Servers) -> Result<RockOrigin, Fault> {
    let is_installed = true;
    let rock = servers.find_rock_for_plugin(name, is_installed).await?;
    rock.ok_or_else(|| {
        let message = format!(
            "{name} was not installed by name, \
             and no server of --rocks-server has a rock of its name"
        );
        Fault::new(Code::ROCK_NOT_FOUND, message)
            .hint("name its server, or install its rock: kctl plugin install ROCK")
    })
}

async fn find_newest(plugin: &PluginView, servers: &mut Servers) -> Result<Offer, Fault> {
    let wanted = Requirement::any(&find_origin(plugin, servers).await?.rock);
    servers.choose(&wanted).await
}

/// Compares a version on a server with the installed one. A plugin that did not come from a rock
/// has no revision (the `-1` of `1.0-1`), so every revision equals it.
pub(super) fn compare_with_installed(offered: &RockVersion, plugin: &PluginView) -> Ordering {
    let installed = plugin
        .origin
        .as_ref()
        .map_or(&plugin.version, |origin| &origin.version);
    // If the installed version cannot be parsed, every offer counts as newer.
    RockVersion::parse(installed).map_or(Ordering::Greater, |installed| offered.compare(&installed))
}

/// Chooses the version of the new release. The rocks `1.0-0` and `1.0-1` would both become the
/// release `1.0`, so an upgrade between them uses the full `1.0-1`.
pub(super) fn release_version<'a>(offered: &'a RockVersion, plugin: &PluginView) -> &'a str {
    let is_only_revision_newer =
        offered.release() == plugin.version && compare_with_installed(offered, plugin).is_gt();
    if is_only_revision_newer {
        offered.as_str()
    } else {
        offered.release()
    }
}

fn describe_outdated(plugin: &PluginView, offer: Offer) -> OutdatedPlugin {
    OutdatedPlugin {
        name: plugin.name.clone(),
        group: plugin.group.clone(),
        installed: plugin.version.clone(),
        newest: release_version(&offer.file.version, plugin).to_owned(),
        rock: offer.rock(),
        server: offer.server.label,
        pinned: plugin.pinned.clone(),
    }
}

fn table(rows: &[OutdatedPlugin]) -> Table {
    let titles = ["NAME", "GROUP", "INSTALLED", "NEWEST", "ROCK", "SERVER"];
    let row = |plugin: &OutdatedPlugin| {
        let installed = if plugin.pinned.is_empty() {
            plugin.installed.clone()
        } else {
            format!("{} (pinned)", plugin.installed)
        };
        vec![
            plugin.name.clone(),
            plugin.group.clone(),
            installed,
            plugin.newest.clone(),
            plugin.rock.clone(),
            plugin.server.clone(),
        ]
    };
    build_table(&titles, rows.iter().map(row))
}
