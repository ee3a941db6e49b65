//! The last steps of `kctl plugin export`: says what changes in the container image, tests the
//! plugins in Kong, writes them, and prints the result. All checks come before the first write.
//!
//! An [`ExportTree`] has the new files in memory. The [`ExportDirectory`] gets them, and may hold
//! an earlier export.
//!
//! `target.image` has the Kong settings of the image that the export is added to. `target.lua_dir`
//! is the path at which that Kong will see the directory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use kctl_client::output::{Printer, prefix_lines};
use kctl_client::{CommandOutcome, plain_note};
use kctl_install::source::NewLock;
use kctl_kong::environment::variable as variable_for_setting;
use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::plural;
use serde::Serialize;

use crate::args::ExportArgs;
use crate::check::{self, LocalKong};
use crate::machine_kong::unless_interrupted;
use crate::target::ExportDirectory;
use crate::tree::ExportTree;
use crate::{TreeRelease, env_file};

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

/// Tests the releases in this machine's Kong, if it has one. Then writes the export, and the lock
/// file of `--lock`, which records the versions of the rocks.
pub(crate) async fn test_and_write(
    printer: &Printer,
    args: &ExportArgs,
    target: &ExportDirectory,
    releases: &[TreeRelease],
    kong: Option<&LocalKong>,
    lock: Option<&NewLock>,
) -> CommandOutcome {
    let tree = ExportTree::of(releases, args.socket_dir.as_deref())?;
    let settings = tree.settings(&target.lua_dir, &target.image)?;
    ensure_no_needed_plugin_is_dropped(target, &tree)?;
    announce_lost_files(target, &tree, releases);
    announce_extended_settings(target, &settings);
    // If this machine has a Kong, kctl assumes that it runs inside the image. Only then must the
    // plugins' compiled libraries fit this machine.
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
    warn_of_untested_plugins(&tree, tested_with.as_deref());

    let environment = settings
        .into_iter()
        .map(|(key, value)| (variable_for_setting(&key), value))
        .collect();
    target.write(&tree, &environment)?;
    if let Some(lock) = lock {
        lock.save()?;
    }

    print_result(printer, args, releases, &environment, tested_with)
}

/// Fails if the export would delete the image's only copy of a plugin that its Kong loads.
fn ensure_no_needed_plugin_is_dropped(
    target: &ExportDirectory,
    tree: &ExportTree<'_>,
) -> Result<(), Fault> {
    let ExportDirectory { image, lua_dir, .. } = target;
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

/// Says which plugins and Lua modules the export deletes or replaces.
fn announce_lost_files(target: &ExportDirectory, tree: &ExportTree<'_>, releases: &[TreeRelease]) {
    let ExportDirectory { image, lua_dir, .. } = target;
    for plugin in target.list_dropped(tree) {
        plain_note!("▲ deletes    {plugin} of the earlier export");
    }

    for release in releases {
        if let Some(copy) = image.describe_replaced(&release.loaded.package.plugin, lua_dir) {
            plain_note!("▲ replaces   {copy}");
        }
    }
    let modules = BTreeSet::from_iter(
        releases
            .iter()
            .flat_map(|release| image.list_replaced_modules(&release.loaded.package, lua_dir)),
    );
    if !modules.is_empty() {
        plain_note!(
            "▲ replaces   the image's {}, also for its other plugins",
            Vec::from_iter(modules).join(", ")
        );
    }
}

/// Names the image's settings that the export adds to, such as `plugins`. This leaves out those of
/// plugin servers, because the export overwrites a server's socket and commands.
fn announce_extended_settings(target: &ExportDirectory, settings: &BTreeMap<String, String>) {
    let image = &target.image;
    let extended = Vec::from_iter(
        settings
            .keys()
            .filter(|key| image.get(key).is_some() && !key.starts_with("pluginserver_")),
    );
    if !extended.is_empty() {
        plain_note!("✔ adds to    the image's {}", join_names(&extended));
    }
}

/// `tested_with` is the version of the Kong that has loaded the plugins, if one has.
fn warn_of_untested_plugins(tree: &ExportTree<'_>, tested_with: Option<&str>) {
    if tested_with.is_none() {
        plain_note!(
            "▲ no Kong has loaded these plugins; to test them, run this command in Kong's image"
        );
    }

    for plugin in tree.go_plugins() {
        plain_note!(
            "▲ the server of {plugin} was not tried. Without kctl, Kong starts it with its \
             workers, so the first requests get 500, or pass without the plugin before Kong 3.8"
        );
    }
}

fn print_result(
    printer: &Printer,
    args: &ExportArgs,
    releases: &[TreeRelease],
    environment: &BTreeMap<String, String>,
    tested_with: Option<String>,
) -> CommandOutcome {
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
