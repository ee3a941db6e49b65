//! Sets up the plugin servers of an export, which run its Go plugins.
//!
//! The image has no kctl, so Kong itself starts each server (`start_cmd`) and asks it for the
//! plugin's schema (`query_cmd`). Both commands are scripts, so that kong.env needs no quotes.

use std::path::Path;

use kctl_conf_editor::kong_conf::servers::{NAMES, key};
use kctl_package::Package;
use kctl_shared::name::PluginName;
use kctl_shared::spec::DUMP_FILE;

/// The only directory that Kong's workers can write in every image.
const SOCKET_DIR: &str = "/tmp";

/// The scripts of a package, with their paths in the export; none for a plugin in Lua.
pub fn render_scripts(package: &Package) -> Vec<(String, String)> {
    if package.runtime().is_lua() {
        return Vec::new();
    }

    let plugin = &package.plugin;
    // `${0%/*}` is the script's own directory, so the export works wherever it is copied.
    let plugin_dir = format!("\"${{0%/*}}/../../kong/plugins/{plugin}\"");
    let start = format!(
        "case $(uname -m) in aarch64) arch=arm64 ;; *) arch=amd64 ;; esac\n\
         exec {plugin_dir}/linux-$arch/{plugin} -kong-prefix {SOCKET_DIR}"
    );

    let scripts = [
        ("start", start),
        ("query", format!("exec cat {plugin_dir}/{DUMP_FILE}")),
    ];
    scripts
        .into_iter()
        .map(|(name, text)| {
            let path = format!("servers/{plugin}/{name}");
            (path, format!("#!/bin/sh\n{text}\n"))
        })
        .collect()
}

/// The lines of kong.conf for these plugins of an export in `dir`.
pub fn render_settings(plugins: &[&PluginName], dir: &Path) -> String {
    let names: Vec<&str> = plugins.iter().map(|plugin| plugin.as_str()).collect();
    let mut lines = if names.is_empty() {
        String::new()
    } else {
        format!("{NAMES} = {}\n", names.join(","))
    };
    for name in names {
        lines += &format!("{} = {SOCKET_DIR}/{name}.socket\n", key(name, "socket"));
        for script in ["start", "query"] {
            lines += &format!(
                "{} = {}/servers/{name}/{script}\n",
                key(name, &format!("{script}_cmd")),
                dir.display()
            );
        }
    }
    lines
}
