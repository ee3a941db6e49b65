//! `kctl plugin export`: writes plugins as a plain Lua tree, which Kong loads without kctl.
//!
//! The command usually runs while a container image is built. This file gets the releases, from
//! sources or from the cluster, and lints them. [`finish`] tests them in Kong and writes them.
//!
//! May use: `kctl-client`, `kctl-conf-editor`, `kctl-host`, `kctl-install`, `kctl-kong`,
//! `kctl-kong-adapter`, `kctl-lint`, `kctl-net`, `kctl-node-agent`, `kctl-package`,
//! `kctl-protocol`, `kctl-reconcile`, `kctl-source`.

pub mod args;
mod check;
mod env_file;
mod finish;
pub mod image;
pub mod machine_kong;
mod servers;
mod target;
pub mod tree;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use kctl_client::output::Printer;
use kctl_client::query::{group_kongs, group_nodes, group_plugins};
use kctl_client::request::group_name;
use kctl_client::{CommandContext, CommandOutcome, plain_note, release};
use kctl_install::catalogue;
use kctl_install::check::print_contents;
use kctl_install::resolve::{ResolvedPlugin, resolve};
use kctl_install::signature::find_signature;
use kctl_install::source::NewLock;
use kctl_package::{KnownKong, LoadedPackage, Package, go};
use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{NodeView, PluginView};
use kctl_source::{DependencyTarget, PUBLIC_SERVER, SourceOptions};

use args::ExportArgs;
use check::LocalKong;
pub use check::check_no_conflicts;
use finish::test_and_write;
use target::ExportDirectory;

/// A release to write into a Lua tree.
#[derive(Debug)]
pub struct TreeRelease {
    pub loaded: LoadedPackage,
    pub signatures: BTreeSet<String>,
    /// Whether to write the release's nginx settings. This is for an agent that starts Kong from
    /// the export because it cannot reach the cluster.
    pub set_nginx: bool,
}

/// The image as the dependency solver sees it: it has one of these Kongs, and no other plugins.
struct ImageDestination {
    kongs: Vec<KnownKong>,
}

impl DependencyTarget for ImageDestination {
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
pub async fn export_sources(printer: &Printer, args: &ExportArgs) -> CommandOutcome {
    let output_dir = ExportDirectory::of(args)?;
    let requested_version = args.linter.kong;
    let local_kong = LocalKong::find(requested_version).await;
    let image_kong = check::choose_kong(local_kong.as_ref(), requested_version)
        .unwrap_or(KnownKong::of_line(KnownKong::NEWEST));
    let destination = ImageDestination {
        kongs: vec![image_kong],
    };

    let (plugins, new_lock) = pack_sources(args, &destination).await?;
    let mut releases = Vec::new();
    for plugin in plugins {
        releases.push(prepare_release(plugin, local_kong.as_ref())?);
    }

    // With `--provided`, the image has libraries whose modules kctl does not know.
    let image_has_libraries = !args.source.rocks.provided.is_empty()
        || new_lock.as_ref().is_some_and(NewLock::has_provided);
    check::check_releases(
        &releases,
        &args.linter,
        &destination.kongs,
        &output_dir.image,
        image_has_libraries,
    )?;
    test_and_write(
        printer,
        args,
        &output_dir,
        &releases,
        local_kong.as_ref(),
        new_lock.as_ref(),
    )
    .await
}

/// Packs all plugins of the sources, unless an option such as `--name` is about a single plugin.
async fn pack_sources(
    args: &ExportArgs,
    destination: &ImageDestination,
) -> CommandOutcome<(Vec<ResolvedPlugin>, Option<NewLock>)> {
    let single_plugin_option = args.source.single_plugin_option();
    let request = args.source.request_with(SourceOptions {
        takes_all_plugins: single_plugin_option.is_none(),
        ..args.source.options()
    })?;
    let (mut plugins, lock) = resolve(request, destination, single_plugin_option).await?;
    warn_of_skipped_executables(&plugins);
    forget_files_packed_elsewhere(&mut plugins);
    Ok((plugins, lock))
}

/// Completes a packed plugin with its priority and its signature, and prints its summary.
fn prepare_release(
    plugin: ResolvedPlugin,
    local_kong: Option<&LocalKong>,
) -> CommandOutcome<TreeRelease> {
    let mut loaded = plugin.loaded;
    // A plugin in Go may take its priority from an environment variable. If this machine has a
    // Kong, the command probably runs in the image's build, and so sees the right value.
    if local_kong.is_some() {
        loaded.package = servers::keep_priority(loaded.package)?;
    }
    print_contents("packed", &loaded.package);

    let given_signature_file = None;
    let signature = find_signature(given_signature_file, &plugin.source, &loaded.package)?;
    let mut signatures = BTreeSet::new();
    if !signature.is_empty() {
        signatures.insert(signature);
    }
    Ok(TreeRelease {
        set_nginx: !loaded.package.nginx_settings()?.is_empty(),
        loaded,
        signatures,
    })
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
        plain_note!(
            "▲ left out   {} in Go; add each executable to the command",
            skipped.join(", ")
        );
    }
}

/// Exports the plugins that are installed in a group.
pub async fn export_installed(ctx: &CommandContext, args: &ExportArgs) -> CommandOutcome {
    let output_dir = ExportDirectory::of(args)?;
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

    let requested_version = args.linter.kong;
    let local_kong = LocalKong::find(requested_version).await;
    let kongs = match check::choose_kong(local_kong.as_ref(), requested_version) {
        Some(kong) => vec![kong],
        None => group_kongs(ctx, group).await?,
    };
    let image_has_libraries = false;
    check::check_releases(
        &releases,
        &args.linter,
        &kongs,
        &output_dir.image,
        image_has_libraries,
    )?;
    let lock = None;
    test_and_write(
        &ctx.printer,
        args,
        &output_dir,
        &releases,
        local_kong.as_ref(),
        lock,
    )
    .await
}

async fn download_release(
    ctx: &CommandContext,
    plugin: &PluginView,
) -> CommandOutcome<TreeRelease> {
    // Fail while an operation is changing the plugin.
    let required_version = None;
    release::ensure_settled(plugin, required_version)?;
    let package = release::download(&ctx.client, &plugin.digest, &plugin.version).await?;
    print_contents("pulled", &package);
    if !plugin.target_nodes.is_empty() {
        plain_note!(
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
    Ok(TreeRelease {
        loaded: package.into(),
        signatures,
        set_nginx: plugin.set_nginx,
    })
}

/// Warns of the plugins that were installed by hand, which a node lists as `found`.
fn warn_of_unmanaged_plugins(nodes: &[NodeView]) {
    let unmanaged: BTreeSet<_> = nodes
        .iter()
        .flat_map(|node| &node.found)
        .map(|plugin| plugin.name.as_str())
        .collect();
    if !unmanaged.is_empty() {
        plain_note!(
            "▲ left out   {}, which kctl does not manage; Kong needs them in KONG_PLUGINS too",
            Vec::from_iter(unmanaged).join(", ")
        );
    }
}
