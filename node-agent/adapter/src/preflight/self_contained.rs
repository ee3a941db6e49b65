//! Tells whether an upgrade or a removal can be tested without Kong's bundled plugins.
//!
//! That needs releases that bring no library, no database tables (`daos.lua`) and no Admin API
//! endpoints (`api.lua`), and name no other plugin's module. These are the usual ways in which one
//! plugin keeps another from loading.
//! The check of the workers after each reload still covers all plugins.

use std::collections::BTreeSet;
use std::path::Path;

use kctl_host::guarded;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::installation::resolve::extras_list_path;
use kctl_package::hash_tree;
use kctl_protocol::name::PluginName;
use kctl_reconcile::gateway::Preflight;
use kctl_reconcile::wanted::WantedPlugins;

use crate::node::KongNode;

/// Whether `wanted` only drops self-contained releases, or replaces them with others. Only the
/// releases of plugins that `are_unused` may be replaced. `prepared` has the settings from the last
/// `kong prepare`.
pub(super) fn is_self_contained_change(
    node: &KongNode,
    wanted: &WantedPlugins,
    prepared: &KongEnv,
    are_unused: bool,
) -> bool {
    // Only the bundled plugins of the running Kong are known to load.
    let is_kong_replaced = node.installed_at() > prepared.modified;
    // With `Boot`, the user asks to start a temporary Kong for every test.
    let is_full_test_configured = node.config.preflight == Preflight::Boot;
    if is_kong_replaced || is_full_test_configured {
        return false;
    }

    let running = node.running_plugins();
    let mut changed_plugins =
        BTreeSet::from_iter(running.listed.keys().chain(wanted.listed.keys()));
    changed_plugins.retain(|plugin| running.listed.get(*plugin) != wanted.listed.get(*plugin));
    let is_contained = |plugin: &&PluginName| {
        let overrides_bundled_plugin = prepared.dialect.bundles(plugin.as_str());
        let is_dropped = !wanted.listed.contains_key(*plugin);
        !overrides_bundled_plugin
            && has_self_contained_release(&running, plugin)
            && (is_dropped || (are_unused && has_self_contained_release(wanted, plugin)))
    };
    // A test without a changed plugin is about something else, such as files in a shared tree.
    !changed_plugins.is_empty() && changed_plugins.iter().all(is_contained)
}

fn has_self_contained_release(plugins: &WantedPlugins, plugin: &PluginName) -> bool {
    let is_lua = plugins
        .listed
        .get(plugin)
        .is_some_and(|release| release.runtime.is_lua());
    is_lua
        && plugins
            .link_dir
            .as_ref()
            .is_some_and(|link_dir| is_self_contained(link_dir, plugin))
}

/// `link_dir` is the directory from which Kong loads the release.
fn is_self_contained(link_dir: &Path, plugin: &PluginName) -> bool {
    let directory = link_dir.join("kong/plugins").join(plugin.as_str());
    let Ok((_digest, files)) = hash_tree(&directory, plugin) else {
        return false;
    };
    let has_libraries = link_dir.join(extras_list_path(plugin)).exists();
    !has_libraries
        && files.iter().all(|file| {
            guarded::read(directory.join(&file.path)).is_ok_and(|bytes| {
                keeps_to_itself(plugin, &file.path, &String::from_utf8_lossy(&bytes))
            })
        })
}

fn keeps_to_itself(plugin: &PluginName, path: &str, text: &str) -> bool {
    let extends_kong = matches!(
        path,
        "daos.lua" | "daos/init.lua" | "api.lua" | "api/init.lua"
    );
    let own_modules = format!("kong.plugins.{plugin}.");
    let names_only_own_modules =
        text.matches("kong.plugins").count() == text.matches(&own_modules).count();
    !extends_kong && names_only_own_modules
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn libraries_tables_endpoints_and_foreign_modules_need_the_full_test() {
        let plugin = PluginName::parse("p").unwrap();
        let list_of_libraries = extras_list_path(&plugin);
        for (path, text, expected) in [
            (
                "kong/plugins/p/util.lua",
                "require 'kong.plugins.p.more'",
                true,
            ),
            (
                "kong/plugins/p/a/b.lua",
                "require 'kong.plugins.prometheus.exporter'",
                false,
            ),
            (
                "kong/plugins/p/util.lua",
                "require('kong.plugins.' .. name)",
                false,
            ),
            ("kong/plugins/p/daos.lua", "return {}", false),
            ("kong/plugins/p/api.lua", "return {}", false),
            (&list_of_libraries, "[]", false),
        ] {
            let link_dir = tempfile::tempdir().unwrap();
            for (path, text) in [("kong/plugins/p/handler.lua", "return {}"), (path, text)] {
                let file = link_dir.path().join(path);
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, text).unwrap();
            }
            assert_eq!(
                is_self_contained(link_dir.path(), &plugin),
                expected,
                "{path}: {text}"
            );
        }
    }
}
