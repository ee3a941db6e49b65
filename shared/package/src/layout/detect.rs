//! Finds the plugins of a rockspec that lists no modules. Since format 3.0, LuaRocks then takes all
//! Lua files below `src` or `lua`, or else beside the rockspec, and names the modules after their
//! paths.

use super::search::{Search, descendants, join, parent};
use crate::path;
use crate::path::ENTRY_POINTS;
use crate::rockspec::Rockspec;
use crate::tree::{Node, Tree};

/// Fills in `rockspec.modules` with the modules below `kong/plugins`, and points `rockspec.dir` at
/// their sources. Other modules are packed only if the code of a plugin requires them.
pub(super) fn detect_modules(tree: &Tree, search: &Search, rockspec: &mut Rockspec) {
    if !rockspec.autodetects_modules {
        return;
    }
    // The rockspec lies either beside its sources, or in a folder of rockspecs.
    for base in [rockspec.dir.clone(), parent(&rockspec.dir).to_owned()] {
        if let Some(modules) = find_plugin_modules(tree, search, &base) {
            rockspec.modules = modules;
            rockspec.dir = base;
            return;
        }
    }
}

/// Each plugin module with its file relative to `base`; `None` without a handler or schema.
fn find_plugin_modules(tree: &Tree, search: &Search, base: &str) -> Option<Vec<(String, String)>> {
    // Module names begin below this prefix. It is empty if `base` has neither directory.
    let lua_root = ["src", "lua"]
        .into_iter()
        .find(|dir| matches!(tree.nodes.get(&join(base, dir)), Some(Node::Directory)))
        .map_or_else(String::new, |dir| format!("{dir}/"));

    let mut modules = Vec::new();
    let mut has_entry_point = false;
    for entry in descendants(&tree.nodes, base) {
        if matches!(entry.node, Node::Directory) || !search.is_searchable(entry.path) {
            continue;
        }

        let module_path = entry.relative.strip_prefix(&lua_root);
        if let Some(place) = module_path.and_then(path::split_at_lua_root)
            && place.rest.ends_with(".lua")
        {
            has_entry_point |= ENTRY_POINTS.contains(&place.rest);
            let rest = place.rest.trim_end_matches(".lua").replace('/', ".");
            let module = format!("kong.plugins.{}.{rest}", place.name);
            modules.push((module, entry.relative.to_owned()));
        }
    }
    has_entry_point.then_some(modules)
}
