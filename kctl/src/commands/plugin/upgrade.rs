//! `kctl plugin upgrade`: an install whose sources and options come from the installed plugins.
//!
//! For each named plugin, it finds the rock that the plugin came from, picks the newest or the
//! requested version, and keeps the plugin's name, priority, nodes and permissions.
//!
//! The version of a rock ends with a revision, the `-1` of `1.0-1`, which the version of a kctl
//! release normally leaves out.

use std::path::Path;

use kctl_apply::apply;
use kctl_client::query::{get_plugin, group_plugins};
use kctl_client::request::group_name;
use kctl_client::{CliError, CommandContext, CommandOutcome, release};
use kctl_install::args::{InstallArgs, KeptPermissions};
use kctl_install::konnect::around_installed;
use kctl_install::source::Terminal;
use kctl_install::source::args::SourceArgs;
use kctl_lint::instance::InstanceEdits;
use kctl_package::Package;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{PluginView, RockOrigin};
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_rocks::{Requirement, RockVersion};
use kctl_source::{
    FetchRequest, Offer, PluginChoice, Servers, SourceOptions, SourceReference, find_installed,
};

use super::outdated::{compare_with_installed, find_origin, release_version};

pub(crate) async fn run(ctx: &CommandContext, mut args: InstallArgs) -> CommandOutcome {
    if args.source.instance.is_some() || args.source.name.is_some() {
        let message = "an upgrade keeps the plugin's name, so it takes neither --as nor --name";
        return Err(CliError::usage(
            Code::NAME_MISMATCH,
            message,
            "for another plugin or instance, use kctl plugin install",
        ));
    }
    let installed = list_installed(ctx, &args).await?;

    let mut upgrade = Upgrade::new(&args.source)?;
    let mut plugins = Vec::new();
    for argument in parse_arguments(&args.source, &installed)? {
        match argument {
            (SourceReference::Rock(requirement), Some(plugin)) => {
                plugins.push(plugin);
                upgrade
                    .add_plugin(ctx, &args.source, plugin, &requirement)
                    .await?;
            }
            // Not an installed plugin, but for example the file of a dependency.
            (reference, _) => upgrade.request.add(reference, None),
        }
    }

    if upgrade.up_to_date.len() == plugins.len() {
        let group = args.target.group.as_deref().unwrap_or_default();
        let names = plugins.iter().map(|plugin| &plugin.name);
        let work = Box::pin(async { print_up_to_date(ctx, &plugins, &upgrade.up_to_date) });
        // An interrupted upgrade may still have to upload its schemas to Konnect.
        return around_installed(ctx, group, names, &args.flow, work).await;
    }

    // Without a target, upgrade the nodes that have the plugins.
    if !args.target.all_nodes && args.target.nodes.is_empty() {
        args.target.nodes = common_nodes(&plugins)?;
        // A plugin that was installed with `--all-nodes` lists no nodes.
        args.target.all_nodes = args.target.nodes.is_empty();
    }

    // Load the sources with every permission that one of the installed releases has needed.
    let load = upgrade.request.load_options_mut();
    load.allow_native |= !upgrade.kept.native.is_empty();
    load.allow_shadow |= !upgrade.kept.shadow.is_empty();
    args.kept = upgrade.kept;
    apply::install_and_apply(ctx, args, upgrade.request).await
}

/// Collects the rocks to install.
struct Upgrade {
    servers: Servers,
    request: FetchRequest,
    /// The plugins whose installed releases needed `--allow-native`, for a compiled library, or
    /// `--allow-shadow`, to replace a module of Kong. The user need not repeat those.
    kept: KeptPermissions,
    /// The plugins that have no newer version, each as a sentence for the user.
    up_to_date: Vec<String>,
}

impl Upgrade {
    fn new(args: &SourceArgs) -> CommandOutcome<Self> {
        let servers = Servers::open(&args.rocks.servers.rocks_servers, &Terminal)?;
        let options = SourceOptions {
            renews_lock: true,
            ..args.options()
        };
        Ok(Self {
            servers,
            request: FetchRequest::new(options, Vec::new()),
            kept: KeptPermissions::default(),
            up_to_date: Vec::new(),
        })
    }

    /// Requests the plugin's rock, in the version of `requirement` or else in the newest.
    async fn add_plugin(
        &mut self,
        ctx: &CommandContext,
        args: &SourceArgs,
        plugin: &PluginView,
        requirement: &Requirement,
    ) -> CommandOutcome {
        let origin = find_origin(plugin, &mut self.servers).await?;
        if let Some(version) = requirement.version() {
            return self
                .add_rock(ctx, args, plugin, origin, version.clone())
                .await;
        }

        let newest = self.servers.choose(&Requirement::any(&origin.rock)).await?;
        if compare_with_installed(&newest.file.version, plugin).is_gt() {
            return self
                .add_rock(ctx, args, plugin, origin, newest.file.version)
                .await;
        }

        self.up_to_date.push(describe_up_to_date(plugin, &newest));
        // Request the installed version again, so that a new lock file still lists it.
        if let Some(version) = installed_rock_version(plugin) {
            self.add_rock(ctx, args, plugin, origin, version).await?;
        }
        Ok(())
    }

    async fn add_rock(
        &mut self,
        ctx: &CommandContext,
        args: &SourceArgs,
        plugin: &PluginView,
        origin: RockOrigin,
        version: RockVersion,
    ) -> CommandOutcome {
        let installed = release::download(&ctx.client, &plugin.digest, &plugin.version).await?;
        if installed.has_native_library() {
            self.kept.native.insert(plugin.name.clone());
        }
        if release::has_shadows(&installed) {
            self.kept.shadow.insert(plugin.name.clone());
        }
        let choice = inherit_options(&installed, args, plugin, &version);
        let rock = Requirement::exactly(&origin.rock, version);
        self.request.add(SourceReference::Rock(rock), Some(choice));
        self.request.add_origin(origin);
        Ok(())
    }
}

fn print_up_to_date(
    ctx: &CommandContext,
    plugins: &[&PluginView],
    lines: &[String],
) -> CommandOutcome {
    let names: Vec<String> = plugins
        .iter()
        .map(|plugin| format!("plugin/{}", plugin.name))
        .collect();
    // No operation has started, so `-o json` prints `null`.
    let no_operation = None::<()>;
    ctx.printer
        .print_value(&no_operation, &names.join("\n"), || lines.concat())
}

fn describe_up_to_date(plugin: &PluginView, newest: &Offer) -> String {
    format!(
        "✔ {} {} is up to date: the newest on {} is {}\n",
        plugin.name, plugin.version, newest.server.label, newest.file.version
    )
}

/// `None` for a plugin that was not installed from a rocks server.
fn installed_rock_version(plugin: &PluginView) -> Option<RockVersion> {
    RockVersion::parse(&plugin.origin.as_ref()?.version)
}

/// Lists the plugins of the target group. Fails unless the first argument names one of them.
async fn list_installed(
    ctx: &CommandContext,
    args: &InstallArgs,
) -> CommandOutcome<Vec<PluginView>> {
    let name = parse_plugin_name(&args.source.reference)?;
    let group = group_name(args.target.group.as_deref().unwrap_or_default());
    let mut installed = group_plugins(ctx, group).await?;
    if find_installed(&installed, &name).is_some() {
        return Ok(installed);
    }

    let is_rock_with_namespace = name.contains('/');
    if is_rock_with_namespace {
        let message = format!("no plugin of group {group} was installed from the rock {name}");
        let hint = format!(
            "kctl plugin list; or {}",
            SuggestedCommand::new("plugin install")
                .arg(name)
                .explicit_group(group)
        );
        return Err(Fault::new(Code::PLUGIN_NOT_INSTALLED, message)
            .hint(hint)
            .into());
    }
    // This request normally fails, and gives the user the leader's error and hint. It succeeds if
    // the plugin has been installed since the list was read.
    let just_installed = get_plugin(ctx, &name, group).await?;
    installed.push(just_installed);
    Ok(installed)
}

fn parse_plugin_name(argument: &Path) -> Result<String, Fault> {
    if SourceReference::rock(&argument.to_string_lossy())?.is_some() {
        return Ok(without_version(argument));
    }
    let message = format!("{} is not the name of a plugin", argument.display());
    Err(Fault::new(Code::NAME_INVALID, message)
        .hint("to upgrade from a path or a URL, use kctl plugin install"))
}

/// Cuts `@VERSION` off. Parsing the argument as a rock would lowercase it, but a plugin's name may
/// have capitals.
fn without_version(argument: &Path) -> String {
    argument
        .to_string_lossy()
        .split('@')
        .next()
        .unwrap_or_default()
        .to_owned()
}

/// The sources of the command, each with the installed plugin that it names.
fn parse_arguments<'a>(
    source: &SourceArgs,
    installed: &'a [PluginView],
) -> Result<Vec<(SourceReference, Option<&'a PluginView>)>, Fault> {
    // `parse_all` calls the closure once for each reference that it returns, so the lists line up.
    let mut plugins = Vec::new();
    let references = SourceReference::parse_all(source.words(), |argument| {
        let plugin = find_installed(installed, &without_version(argument));
        plugins.push(plugin);
        // The name of an installed plugin means its rock, even if a directory has that name too.
        if plugin.is_some()
            && let Some(rock) = SourceReference::rock(&argument.to_string_lossy())?
        {
            return Ok(SourceReference::Rock(rock));
        }
        let current_dir = Path::new("");
        SourceReference::parse(argument, current_dir)
    })?;
    Ok(references.into_iter().zip(plugins).collect())
}

/// The options that keep the name and the priority of a plugin.
fn inherit_options(
    installed: &Package,
    args: &SourceArgs,
    plugin: &PluginView,
    version: &RockVersion,
) -> PluginChoice {
    // The installed release records whether the user renamed the plugin or changed its priority.
    let changes = InstanceEdits::of(installed);
    let version_override = choose_version_override(plugin, version);
    let (name_in_rock, instance) = match changes.original {
        // The user has renamed the plugin with `--as`. Pack the original, and rename it again.
        Some(original) => (original, Some(plugin.name.clone())),
        None => (plugin.name.clone(), None),
    };
    PluginChoice {
        instance,
        name: Some(name_in_rock),
        priority: args.priority.or(changes.priority),
        as_version: args.as_version.clone().or(version_override),
    }
}

/// The version for the new release, or `None` for the default: that of the rock without its
/// revision.
fn choose_version_override(plugin: &PluginView, rock_version: &RockVersion) -> Option<String> {
    // Installing the same rock again keeps the version of the installed release. A development
    // version such as `scm-1` is excepted, because its content changes.
    let is_same_rock = plugin
        .origin
        .as_ref()
        .is_some_and(|origin| origin.version == rock_version.as_str());
    if is_same_rock && !rock_version.is_development() {
        return Some(plugin.version.clone());
    }
    // In an upgrade from `1.0-1` to `1.0-2`, the installed release has taken the version `1.0`, so
    // the new one needs its revision.
    let default_version = rock_version.release();
    let needs_revision = release_version(rock_version, plugin) != default_version;
    needs_revision.then(|| rock_version.to_string())
}

/// The nodes on which the plugins are installed; an empty list stands for all nodes of the group.
/// Fails unless that is the same for every plugin.
fn common_nodes(plugins: &[&PluginView]) -> CommandOutcome<Vec<String>> {
    for [one, other] in plugins.array_windows() {
        if one.target_nodes != other.target_nodes {
            let message = format!(
                "{} and {} are installed on different nodes",
                one.name, other.name
            );
            let hint = "choose the nodes for both with --all-nodes or --node NODE";
            return Err(CliError::usage(Code::TARGET_REQUIRED, message, hint));
        }
    }
    let nodes = plugins.first().map(|plugin| plugin.target_nodes.clone());
    Ok(nodes.unwrap_or_default())
}
