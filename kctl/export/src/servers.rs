//! Sets up the plugin servers of an export, which run its Go plugins.
//!
//! The image has no kctl, so Kong itself starts each server (`start_cmd`) and asks it for the
//! plugin's schema (`query_cmd`). Both commands are scripts, so that kong.env needs no quotes.

use std::collections::BTreeMap;
use std::path::Path;

use kctl_client::plain_note;
use kctl_conf_editor::kong_conf::servers::{NAMES, key};
use kctl_install::go_server::join_args;
use kctl_kong::process::utf8_variables;
use kctl_package::Package;
use kctl_package::go::{Dump, ServerOptions, query_priority};
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::DUMP_FILE;

use crate::image::BaseImage;

/// The only directory that Kong's workers can write in every image.
pub const DEFAULT_SOCKET_DIR: &str = "/tmp";

/// The scripts of a package, with their paths in the export; none for a plugin in Lua.
pub fn render_scripts(package: &Package, socket_dir: &Path) -> Vec<(String, String)> {
    if package.runtime().is_lua() {
        return Vec::new();
    }

    let plugin = &package.plugin;
    // `${0%/*}` is the script's own directory, so the export works wherever it is copied.
    let plugin_dir = format!("\"${{0%/*}}/../../kong/plugins/{plugin}\"");
    let start = render_start_commands(package, &plugin_dir, socket_dir);
    // The dump file has the output of the executable's `-dump`, which describes the plugin.
    let query = format!("exec cat {plugin_dir}/{DUMP_FILE}");
    [("start", start), ("query", query)]
        .into_iter()
        .map(|(name, text)| {
            let path = format!("servers/{plugin}/{name}");
            (path, format!("#!/bin/sh\n{text}\n"))
        })
        .collect()
}

/// The commands that run the executable for the machine's architecture. Only a plugin with data
/// files, which lie beside the executable, gets the `cd`:
///
/// ```text
/// case $(uname -m) in aarch64) arch=arm64 ;; *) arch=amd64 ;; esac
/// cd PLUGIN_DIR/linux-$arch || exit
/// exec PLUGIN_DIR/linux-$arch/hello -kong-prefix /tmp
/// ```
fn render_start_commands(package: &Package, plugin_dir: &str, socket_dir: &Path) -> String {
    let plugin = &package.plugin;
    let options = ServerOptions::of(package);
    let mut args = vec!["-kong-prefix".to_owned(), socket_dir.display().to_string()];
    args.extend_from_slice(options.args());
    let args = join_args(&args);

    let detect_arch = "case $(uname -m) in aarch64) arch=arm64 ;; *) arch=amd64 ;; esac";
    let mut lines = vec![detect_arch.to_owned()];
    if !options.files.is_empty() {
        lines.push(format!("cd {plugin_dir}/linux-$arch || exit"));
    }
    lines.push(format!("exec {plugin_dir}/linux-$arch/{plugin} {args}"));
    lines.join("\n")
}

/// The `pluginserver_*` settings for the Go `plugins` of an export in `dir`. The image's other
/// servers stay listed.
pub fn build_settings(
    plugins: &[&PluginName],
    dir: &Path,
    socket_dir: &Path,
    image: &BaseImage,
) -> BTreeMap<String, String> {
    let mut settings = BTreeMap::new();
    if plugins.is_empty() {
        return settings;
    }

    let mut names = image.servers_except(plugins);
    for name in plugins.iter().map(|plugin| plugin.as_str()) {
        names.push(name);
        settings.insert(
            key(name, "socket"),
            format!("{}/{name}.socket", socket_dir.display()),
        );
        for script in ["start", "query"] {
            settings.insert(
                key(name, &format!("{script}_cmd")),
                format!("{}/servers/{name}/{script}", dir.display()),
            );
        }
    }
    settings.insert(NAMES.to_owned(), names.join(","));
    settings
}

/// Records the priority that a plugin in Go takes from a variable of the image.
///
/// Kong normally learns the priority by running the executable with `-dump`, which sees the image's
/// variables. An export answers from the stored output, which was made without them.
pub fn keep_priority(package: Package) -> Result<Package, Fault> {
    let mut options = ServerOptions::of(&package);
    let is_set_by_user = options.priority.is_some();
    if is_set_by_user {
        return Ok(package);
    }
    let Some(stored) = Dump::of(&package).and_then(|dump| dump.priority()) else {
        return Ok(package);
    };
    if let Some(priority) = find_priority_from_variable(&package, stored) {
        plain_note!("▲ kept       the priority {priority} from a variable; without it: {stored}");
        options.override_priority(priority);
    }
    options.apply(package)
}

/// The priority with this process's variables, if they make it differ from the `stored` one.
fn find_priority_from_variable(package: &Package, stored: i32) -> Option<i32> {
    // The executable gets only numbers, because a build's other variables may be secrets.
    let numbers =
        utf8_variables(std::env::vars_os()).filter(|(_, value)| value.parse::<i32>().is_ok());
    let with_variables = query_priority(package, &numbers.collect())?;
    if with_variables == stored {
        return None;
    }
    let without_variables = query_priority(package, &BTreeMap::new());
    if without_variables == Some(with_variables) {
        // No variable explains the difference. The user has edited the stored dump, so it stays.
        return None;
    }
    Some(with_variables)
}
