//! Lets Kong itself run the plugins in Go of an export, because the image has no kctl.
//!
//! The commands are scripts, so that no value of kong.env needs quotes.

use std::path::Path;

use kctl_conf_editor::kong_conf::servers::{NAMES, key};
use kctl_package::Package;
use kctl_shared::name::PluginName;
use kctl_shared::spec::DUMP;

/// The only directory that Kong's workers can write in every image.
const SOCKETS: &str = "/tmp";

/// The scripts of a package, with their paths in the export; none for a plugin in Lua.
pub fn scripts(package: &Package) -> impl Iterator<Item = (String, String)> {
    let plugin = &package.plugin;
    let files = format!("\"${{0%/*}}/../../kong/plugins/{plugin}\"");
    let start = format!(
        "case $(uname -m) in aarch64) arch=arm64 ;; *) arch=amd64 ;; esac\n\
         exec {files}/linux-$arch/{plugin} -kong-prefix {SOCKETS}"
    );

    let scripts = [
        ("start", start),
        ("query", format!("exec cat {files}/{DUMP}")),
    ];
    let scripts = scripts.into_iter().filter(|_| !package.runtime().is_lua());
    scripts.map(move |(name, text)| {
        (
            format!("servers/{plugin}/{name}"),
            format!("#!/bin/sh\n{text}\n"),
        )
    })
}

/// The lines of kong.conf for these plugins of an export in `dir`.
pub fn settings(plugins: &[&PluginName], dir: &Path) -> String {
    let names: Vec<&str> = plugins.iter().map(|plugin| plugin.as_str()).collect();
    let mut lines = if names.is_empty() {
        String::new()
    } else {
        format!("{NAMES} = {}\n", names.join(","))
    };
    for name in names {
        lines += &format!("{} = {SOCKETS}/{name}.socket\n", key(name, "socket"));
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
