//! `kctl plugin upgrade`: an install whose sources and options come from the installed plugins.

use std::path::Path;

use kctl_rocks::{Requirement, RockVersion};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::PluginView;
use kctl_source::{Offer, Options, PluginChoice, Reference, Request, Servers, find_installed};

use super::change::group_name;
use super::outdated::{order, origin_of, release_version};
use super::release;
use super::source::Terminal;
use crate::cli::{InstallArgs, SourceArgs};
use crate::command_context::CommandContext;
use crate::commands::config;
use crate::fail::{CliError, Outcome};
use crate::instance::Changes;
use crate::query::{get_plugin, group_plugins};

pub async fn run(ctx: &CommandContext, mut args: InstallArgs) -> Outcome {
    if args.source.instance.is_some() || args.source.name.is_some() {
        let message = "an upgrade keeps the plugin's name, so it takes neither --as nor --name";
        return Err(CliError::usage(
            Code::NAME_MISMATCH,
            message,
            "for another plugin or instance, use kctl plugin install",
        ));
    }
    let name = first_name(&args.source.reference)?;
    let group = group_name(args.target.group.as_deref().unwrap_or_default()).to_owned();
    let mut installed = group_plugins(ctx, &group).await?;
    if find_installed(&installed, &name).is_none() {
        if name.contains('/') {
            let message = format!("no plugin of group {group} was installed from the rock {name}");
            let hint = format!("kctl plugin list; or kctl plugin install {name} --group {group}");
            return Err(Fault::new(Code::PLUGIN_NOT_INSTALLED, message)
                .hint(hint)
                .into());
        }
        installed.push(get_plugin(ctx, &name, &group).await?);
    }

    let mut servers = Servers::open(&args.source.rocks.servers.rocks_servers, &Terminal)?;
    let mut request = Request::new(
        Options {
            renews_lock: true,
            ..args.source.options()
        },
        Vec::new(),
    );
    let mut plugins = Vec::new();
    let mut current = Vec::new();
    for (reference, plugin) in words(&args.source, &installed)? {
        let (Reference::Rock(named), Some(plugin)) = (&reference, plugin) else {
            request.add(reference, None);
            continue;
        };
        plugins.push(plugin);

        let origin = origin_of(plugin, &mut servers).await?;
        let version = match named.version() {
            Some(version) => Some(version.clone()),
            None => match servers.choose(&Requirement::any(&origin.rock)).await? {
                Offer { file, .. } if order(&file.version, plugin).is_gt() => Some(file.version),
                Offer { file, server } => {
                    let name = &plugin.name;
                    let version = &plugin.version;
                    current.push(format!(
                        "✔ {name} {version} is up to date: the newest on {} is {}\n",
                        server.label, file.version
                    ));
                    // Its rock stays in the command, because a lock covers it too.
                    plugin
                        .origin
                        .as_ref()
                        .and_then(|own| RockVersion::parse(&own.version))
                }
            },
        };
        let Some(version) = version else { continue };
        let choice = choice(ctx, &args.source, plugin, &version).await?;
        request.add(
            Reference::Rock(Requirement::exactly(&origin.rock, version)),
            Some(choice),
        );
        request.add_origin(origin);
    }

    if current.len() == plugins.len() {
        let names: Vec<String> = plugins
            .iter()
            .map(|plugin| format!("plugin/{}", plugin.name))
            .collect();
        return ctx
            .printer
            .one(&None::<()>, &names.join("\n"), || current.concat());
    }
    if !args.target.all_nodes && args.target.nodes.is_empty() {
        args.target.nodes = common_nodes(&plugins)?;
        args.target.all_nodes = args.target.nodes.is_empty();
    }
    config::install_and_apply(ctx, args, request).await
}

fn first_name(word: &Path) -> Result<String, Fault> {
    Reference::rock(&word.to_string_lossy())?
        .map(|_| without_version(word))
        .ok_or_else(|| {
            Fault::new(
                Code::NAME_INVALID,
                format!("{} is not the name of a plugin", word.display()),
            )
            .hint("to upgrade from a path or a URL, use kctl plugin install")
        })
}

/// Unlike the name of a rock, that of a plugin may have capitals.
fn without_version(word: &Path) -> String {
    word.to_string_lossy()
        .split('@')
        .next()
        .unwrap_or_default()
        .to_owned()
}

/// The sources of the command, each with the installed plugin that it names.
fn words<'a>(
    source: &SourceArgs,
    installed: &'a [PluginView],
) -> Result<Vec<(Reference, Option<&'a PluginView>)>, Fault> {
    let mut plugins = Vec::new();
    let references = Reference::parse_all(source.words(), |word| {
        let plugin = find_installed(installed, &without_version(word));
        plugins.push(plugin);
        match plugin
            .map(|_| Reference::rock(&word.to_string_lossy()))
            .transpose()?
            .flatten()
        {
            // The plugin's own directory may be here.
            Some(rock) => Ok(Reference::Rock(rock)),
            None => Reference::parse(word, Path::new("")),
        }
    })?;
    Ok(references.into_iter().zip(plugins).collect())
}

/// The options that keep the name and the priority of a plugin.
async fn choice(
    ctx: &CommandContext,
    args: &SourceArgs,
    plugin: &PluginView,
    version: &RockVersion,
) -> Result<PluginChoice, Fault> {
    let changes =
        Changes::of(&release::download(&ctx.client, &plugin.digest, &plugin.version).await?);
    let own_version = match &plugin.origin {
        Some(origin) if origin.version == version.as_str() && !version.is_development() => {
            Some(plugin.version.clone())
        }
        _ => (release_version(version, plugin) != version.release()).then(|| version.to_string()),
    };
    Ok(PluginChoice {
        instance: changes.original.is_some().then(|| plugin.name.clone()),
        name: changes.original.or(Some(plugin.name.clone())),
        priority: args.priority.or(changes.priority),
        as_version: args.as_version.clone().or(own_version),
    })
}

/// The nodes that have the plugins; empty for all nodes.
fn common_nodes(plugins: &[&PluginView]) -> Outcome<Vec<String>> {
    match plugins
        .windows(2)
        .find(|pair| pair[0].target_nodes != pair[1].target_nodes)
    {
        None => Ok(plugins
            .first()
            .map(|plugin| plugin.target_nodes.clone())
            .unwrap_or_default()),
        Some(pair) => Err(CliError::usage(
            Code::TARGET_REQUIRED,
            format!(
                "{} and {} are installed on different nodes",
                pair[0].name, pair[1].name
            ),
            "choose the nodes for both with --all-nodes or --node NODE",
        )),
    }
}
