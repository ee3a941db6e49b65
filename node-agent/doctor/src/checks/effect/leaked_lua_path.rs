//! Checks whether a shell's Lua path has leaked into Kong's. A `kong` command copies its shell's
//! `LUA_PATH` into the configuration that it prepares in the prefix. These entries are not in
//! kong.conf, so the next command from another shell drops them.

use std::path::Path;

use kctl_protocol::codes::Code;

use crate::{DoctorFacts, DoctorFinding, Repair};

/// Finds entries of Kong's Lua path that came from the `LUA_PATH` of a shell.
pub(super) fn check_leaked_lua_path(facts: &DoctorFacts) -> Option<DoctorFinding> {
    let leaked_path = facts.prepared()?.leaked_lua_path.join(";");
    if leaked_path.is_empty() {
        return None;
    }

    if let Some((name, directory)) = find_plugin_on_leaked_path(facts, &leaked_path) {
        let sentence = format!(
            "Kong finds {name} only through the LUA_PATH of the shell that last ran a `kong` \
             command"
        );
        return Some(
            DoctorFinding::error(Code::LUA_PATH_LEAKED, sentence)
                .about(name)
                .detail(format!(
                    "its files are in {directory}, which only {leaked_path} covers; the next \
                     `kong` command without that LUA_PATH loses them"
                ))
                .fix(format!(
                    "add {leaked_path} to lua_package_path in {}, then without LUA_PATH: {}",
                    facts.conf_name(),
                    facts.load_command()
                )),
        );
    }

    Some(
        DoctorFinding::warning(
            Code::LUA_PATH_LEAKED,
            "Kong's Lua path contains the LUA_PATH of a shell that ran a `kong` command",
        )
        .detail(format!(
            "it adds {leaked_path}; the next `kong` command without that LUA_PATH removes it again"
        ))
        .fix(format!(
            "add the entries you need to lua_package_path, then without LUA_PATH: {}",
            facts.load_command()
        ))
        .repair_with_consent(Repair::LoadConf),
    )
}

/// Finds a plugin that the next start will lack, because only the leaked entries lead to its files.
/// Returns its name and its folder.
fn find_plugin_on_leaked_path<'a>(
    facts: &'a DoctorFacts,
    leaked_path: &str,
) -> Option<(&'a str, String)> {
    // The startup test ran a temporary Kong without the leaked entries, so it shows which plugins
    // the next start will lack. `files.handlers` comes from a search that included those entries.
    let missing_plugins = facts
        .startup_test
        .failures()
        .iter()
        .filter(|load_failure| load_failure.failure.code == Code::NO_HANDLER)
        .filter_map(|load_failure| load_failure.plugin.as_deref());
    for name in missing_plugins {
        if let Some(files) = facts.plugins.get(name)
            && let Some(handler) = files.handlers.first()
            && is_on_lua_path(handler, leaked_path)
        {
            let folder = handler.parent().unwrap_or(handler);
            return Some((name, folder.display().to_string()));
        }
    }
    None
}

/// Whether `file` is below the root of an entry. The root of `/opt/lua/?.lua` is `/opt/lua/`.
fn is_on_lua_path(file: &Path, lua_path: &str) -> bool {
    lua_path
        .split(';')
        .filter_map(|entry| entry.split_once('?'))
        .any(|(root, _)| !root.is_empty() && file.starts_with(root))
}
