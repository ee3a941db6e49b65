//! `kctl plugin export`: writes plugins as a plain Lua tree, which Kong loads without kctl.
//!
//! It gets the releases as an install would, or from the cluster. All checks come before the first
//! write.
//!
//! The *lock* is the file that records which rocks were chosen, so that a later run gets the same.

mod check;
mod env_file;
pub(super) mod image;
mod servers;
pub(super) mod tree;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use kctl_kong::environment::variable;
use kctl_package::{KnownKong, LoadedPackage, Package, go};
use kctl_shared::attention::join_names;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::plural;
use kctl_shared::proto::v1::{NodeView, PluginView};
use kctl_source::{Destination, Options, PUBLIC_SERVER};
use serde::Serialize;

use super::change::group_name;
use super::install::{self, ResolvedPlugin};
use super::machine_kong::unless_interrupted;
use super::source::NewLock;
use super::{catalogue, release, sign};
use crate::cli::ExportArgs;
use crate::command_context::CommandContext;
use crate::fail::Outcome;
use crate::output::{Printer, prefix_lines};
use crate::query::{group_kongs, group_nodes, group_plugins};
use check::LocalKong;
pub(super) use check::check_no_conflicts;
use tree::{Target, Tree};

/// A release to export.
pub(super) struct Release {
    pub loaded: LoadedPackage,
    pub signatures: BTreeSet<String>,
    /// Whether to write the release's nginx settings. This is for an agent that starts Kong from
    /// the export because it cannot reach the cluster.
    pub set_nginx: bool,
}

#[derive(Serialize)]
struct ExportOutput<'a> {
    directory: &'a PathBuf,
    plugins: Vec<PluginOutput>,
    /// The content of kong.env.
    environment: &'a BTreeMap<String, String>,
    /// The version of the Kong that loaded the plugins; `None` if none did.
    tested_with: Option<String>,
}

#[derive(Serialize)]
struct PluginOutput {
    name: String,
    version: String,
    digest: String,
}

/// The destination of an export: a container image with one of these Kongs and no other plugins.
struct TargetImage {
    kongs: Vec<KnownKong>,
}

impl Destination for TargetImage {
    async fn kongs(&self) -> Result<Vec<KnownKong>, Fault> {
        Ok(self.kongs.clone())
    }

    async fn plugins(&self) -> Result<Vec<PluginView>, Fault> {
        Ok(Vec::new())
    }

    async fn release(&self, _: &str, _: &str) -> Result<Option<Package>, Fault> {
        Ok(None)
    }

    /// Always fails: an export must be complete, and kctl asks no server that the user did not
    /// name.
    fn may_fetch(&self, missing: &[String]) -> Result<bool, Fault> {
        let message = format!(
            "the export lacks the rocks that its plugins depend on: {}",
            missing.join(", ")
        );
        Err(Fault::new(Code::MISSING_DEPENDENCY, message).hint(format!(
            "name their files after the plugin, or add --rocks-server {PUBLIC_SERVER}; if the \
             image has them: --provided {}",
            missing.join(",")
        )))
    }
}

/// Exports the plugins of the sources on the command line.
pub async fn export_sources(printer: &Printer, args: &ExportArgs) -> Outcome {
    let target = Target::of(args)?;
    let kong = LocalKong::find(args.linter.kong).await;
    let target_kong = check::choose_kong(kong.as_ref(), args.linter.kong)
        .unwrap_or(KnownKong::of_line(KnownKong::NEWEST));
    let image = TargetImage {
        kongs: vec![target_kong],
    };

    let mut releases = Vec::new();
    let mut new_lock = None;
    let options = Options {
        takes_all_plugins: args.source.single_plugin_option().is_none(),
        ..args.source.options()
    };
    let mut resolved = install::resolve(
        args.source.request_with(options)?,
        &image,
        args.source.single_plugin_option(),
    )
    .await?;
    warn_of_skipped_executables(&resolved);
    forget_files_packed_elsewhere(&mut resolved);
    for ResolvedPlugin {
        source,
        mut loaded,
        lock,
    } in resolved
    {
        // A plugin in Go may take its priority from an environment variable. If this machine has a
        // Kong, the command probably runs in the image's build, and so sees the right value.
        if kong.is_some() {
            loaded.package = servers::keep_priority(loaded.package)?;
        }
        install::print_contents("packed", &loaded.package);
        let given_signature_file = None;
        let signature = sign::find_signature(given_signature_file, &source, &loaded.package)?;
        let mut signatures = BTreeSet::new();
        if !signature.is_empty() {
            signatures.insert(signature);
        }
        releases.push(Release {
            set_nginx: !loaded.package.nginx_settings()?.is_empty(),
            loaded,
            signatures,
        });
        new_lock = new_lock.or(lock);
    }

    // With `--provided`, the image has libraries whose modules kctl does not know.
    let has_provided = !args.source.rocks.provided.is_empty()
        || new_lock.as_ref().is_some_and(NewLock::has_provided);
    check::check_releases(
        &releases,
        &args.linter,
        &image.kongs,
        &target.image,
        has_provided,
    )?;
    test_and_write(
        printer,
        args,
        &target,
        &releases,
        kong.as_ref(),
        new_lock.as_ref(),
    )
    .await
}

/// Each package lists the files of its source that it left out, for a warning. This drops those
/// that another plugin of the same source has packed.
fn forget_files_packed_elsewhere(plugins: &mut [ResolvedPlugin]) {
    let mut packed_by_source = BTreeMap::<PathBuf, BTreeSet<String>>::new();
    for plugin in plugins.iter() {
        let packed = packed_by_source
            .entry(plugin.source.path.clone())
            .or_default();
        packed.extend(plugin.loaded.origins.iter().map(|(_, file)| file.clone()));
    }
    for plugin in plugins {
        let packed = &packed_by_source[&plugin.source.path];
        plugin
            .loaded
            .package
            .left_out
            .retain(|file| !packed.contains(file));
    }
}

/// Warns of plugins in Go that were left out. If a source has plugins in Lua, only those are
/// packed.
fn warn_of_skipped_executables(plugins: &[ResolvedPlugin]) {
    let in_lua = plugins
        .iter()
        .filter(|plugin| plugin.loaded.package.runtime().is_lua());
    let sources = BTreeSet::from_iter(in_lua.map(|plugin| plugin.source.path.as_path()));
    let mut skipped = Vec::from_iter(sources.into_iter().flat_map(go::list_plugins));
    skipped.retain(|name| {
        plugins
            .iter()
            .all(|plugin| plugin.loaded.package.plugin.as_str() != name)
    });
    if !skipped.is_empty() {
        eprintln!(
            "▲ left out   {} in Go; add each executable to the command",
            skipped.join(", ")
        );
    }
}

/// Exports the plugins that are installed in a group.
pub async fn export_installed(ctx: &CommandContext, args: &ExportArgs) -> Outcome {
    let target = Target::of(args)?;
    let group = group_name(&args.group);
    let plugins = group_plugins(ctx, group).await?;
    let nodes = group_nodes(ctx, group).await?;
    let is_group_named = !args.group.is_empty();
    if plugins.is_empty() && nodes.is_empty() && is_group_named {
        let message = format!("there is no group {group} with nodes or plugins");
        return Err(Fault::new(Code::GROUP_NOT_FOUND, message)
            .hint("kctl group list")
            .into());
    }

    let mut releases = Vec::new();
    for plugin in &plugins {
        releases.push(download_release(ctx, plugin).await?);
    }
    warn_of_unmanaged_plugins(&nodes);

    let kong = LocalKong::find(args.linter.kong).await;
    let kongs = match check::choose_kong(kong.as_ref(), args.linter.kong) {
        Some(kong) => vec![kong],
        None => group_kongs(ctx, group).await?,
    };
    let has_provided = false;
    check::check_releases(&releases, &args.linter, &kongs, &target.image, has_provided)?;
    let lock = None;
    test_and_write(&ctx.printer, args, &target, &releases, kong.as_ref(), lock).await
}

async fn download_release(ctx: &CommandContext, plugin: &PluginView) -> Outcome<Release> {
    let any_version = None;
    release::ensure_settled(plugin, any_version)?;
    let package = release::download(&ctx.client, &plugin.digest, &plugin.version).await?;
    install::print_contents("pulled", &package);
    if !plugin.target_nodes.is_empty() {
        eprintln!(
            "▲ {} is installed only on {}",
            plugin.name,
            join_names(&plugin.target_nodes)
        );
    }

    let catalogue_entry = catalogue::find_version(ctx, &plugin.name, &plugin.version).await;
    let signatures = catalogue_entry
        .into_iter()
        .flat_map(|release| release.signatures)
        .collect();
    Ok(Release {
        loaded: package.into(),
        signatures,
        set_nginx: plugin.set_nginx,
    })
}

fn warn_of_unmanaged_plugins(nodes: &[NodeView]) {
    let unmanaged: BTreeSet<_> = nodes
        .iter()
        .flat_map(|node| &node.found)
        .map(|plugin| plugin.name.as_str())
        .collect();
    if !unmanaged.is_empty() {
        eprintln!(
            "▲ left out   {}, which kctl does not manage; Kong needs them in KONG_PLUGINS too",
            Vec::from_iter(unmanaged).join(", ")
        );
    }
}

/// Tests the releases in this machine's Kong, if it has one. Then writes the export and the lock.
async fn test_and_write(
    printer: &Printer,
    args: &ExportArgs,
    target: &Target,
    releases: &[Release],
    kong: Option<&LocalKong>,
    lock: Option<&NewLock>,
) -> Outcome {
    let tree = Tree::of(releases, args.socket_dir.as_deref())?;
    let settings = tree.settings(&target.lua_dir, &target.image)?;
    ensure_no_needed_plugin_is_dropped(target, &tree)?;
    announce_changes(target, &tree, releases, &settings);
    // Compiled libraries are checked against this machine, which stands for the image only if it
    // has a Kong.
    if kong.is_some() {
        check::ensure_libraries_fit(releases)?;
    }
    if let Some(lock) = lock {
        lock.ensure_writable()?;
    }

    let tested_with = match kong {
        Some(kong) => unless_interrupted(kong.test(&tree, &target.image, args.preflight)).await?,
        None => None,
    };
    if tested_with.is_none() {
        eprintln!(
            "▲ no Kong has loaded these plugins; to test them, run this command in Kong's image"
        );
    }

    for plugin in tree.go_plugins() {
        eprintln!(
            "▲ the server of {plugin} was not tried. Without kctl, Kong starts it with its \
             workers, so the first requests get 500, or pass without the plugin before Kong 3.8"
        );
    }

    let environment = settings
        .into_iter()
        .map(|(key, value)| (variable(&key), value))
        .collect();
    target.write(&tree, &environment)?;
    if let Some(lock) = lock {
        lock.save()?;
    }

    print_result(printer, args, releases, &environment, tested_with)
}

/// Fails if the export would delete the image's only copy of a plugin that its Kong loads.
fn ensure_no_needed_plugin_is_dropped(target: &Target, tree: &Tree<'_>) -> Result<(), Fault> {
    let Target { image, lua_dir, .. } = target;
    for plugin in target.list_dropped(tree) {
        let is_listed = image.plugins().contains(&plugin.as_str());
        let has_other_copy = image
            .find_plugin(plugin.as_str())
            .is_some_and(|dir| !dir.starts_with(lua_dir));
        if is_listed && !has_other_copy {
            let message = format!(
                "the export would delete {plugin} of an earlier one, but Kong's `plugins` names it"
            );
            return Err(Fault::new(Code::DIRECTORY_NOT_EMPTY, message).hint(
                "to keep it, name another directory with --to; or take it out of KONG_PLUGINS",
            ));
        }
    }
    Ok(())
}

/// Says what the export deletes, replaces and extends.
fn announce_changes(
    target: &Target,
    tree: &Tree<'_>,
    releases: &[Release],
    settings: &BTreeMap<String, String>,
) {
    let Target { image, lua_dir, .. } = target;
    for plugin in target.list_dropped(tree) {
        eprintln!("▲ deletes    {plugin} of the earlier export");
    }

    for release in releases {
        if let Some(copy) = image.describe_replaced(&release.loaded.package.plugin, lua_dir) {
            eprintln!("▲ replaces   {copy}");
        }
    }
    let modules = BTreeSet::from_iter(
        releases
            .iter()
            .flat_map(|release| image.list_replaced_modules(&release.loaded.package, lua_dir)),
    );
    if !modules.is_empty() {
        eprintln!(
            "▲ replaces   the image's {}, also for its other plugins",
            Vec::from_iter(modules).join(", ")
        );
    }
    let extended = Vec::from_iter(
        settings
            .keys()
            .filter(|key| image.get(key).is_some() && !key.starts_with("pluginserver_")),
    );
    if !extended.is_empty() {
        eprintln!("✔ adds to    the image's {}", join_names(&extended));
    }
}

fn print_result(
    printer: &Printer,
    args: &ExportArgs,
    releases: &[Release],
    environment: &BTreeMap<String, String>,
    tested_with: Option<String>,
) -> Outcome {
    let plugins = releases
        .iter()
        .map(|release| &release.loaded.package)
        .map(|package| PluginOutput {
            name: package.plugin.to_string(),
            version: package.version.clone(),
            digest: package.digest().to_string(),
        })
        .collect();
    let output = ExportOutput {
        directory: &args.to,
        plugins,
        environment,
        tested_with,
    };
    printer.print_data(&output, &args.to.display().to_string(), || {
        let count = plural::count(releases.len(), "plugin");
        let file = args.to.join(env_file::ENVIRONMENT_FILE);
        let variables = prefix_lines("  ", env_file::format_assignments(environment));
        format!(
            "✔ exported   {count}. Start Kong with the variables of {}:\n{variables}",
            file.display()
        )
    })
}
