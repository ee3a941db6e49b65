//! Finds the plugins of a rockspec that lists no modules. Since format 3.0, LuaRocks then takes all Lua files below
//! `src` or `lua`, or else beside the rockspec, and names the modules after their paths.

use super::MARKS;
use super::search::{Search, below, join, parent};
use crate::path;
use crate::rockspec::Rockspec;
use crate::tree::{Node, Tree};

/// Adds the modules of plugins. Other modules are included when the code of a plugin requires them.
pub(super) fn modules(tree: &Tree, search: &Search, rockspec: &mut Rockspec) {
    if !rockspec.detects {
        return;
    }
    for base in [rockspec.dir.clone(), parent(&rockspec.dir).to_owned()] {
        let is_there =
            |folder: &&str| matches!(tree.nodes.get(&join(&base, folder)), Some(Node::Directory));
        let start = ["src/", "lua/"]
            .into_iter()
            .find(|folder| is_there(&folder.trim_end_matches('/')))
            .unwrap_or("");
        let files = below(&tree.nodes, &base)
            .filter(|(full, _, node)| !matches!(node, Node::Directory) && search.usable(full));
        let placed = files.filter_map(|(_, rest, _)| {
            let place = path::in_root(rest.strip_prefix(start)?)?;
            Some((place, rest.to_owned()))
        });
        let placed: Vec<_> = placed
            .filter(|(place, _)| place.rest.ends_with(".lua"))
            .collect();
        if placed.iter().any(|(place, _)| MARKS.contains(&place.rest)) {
            let module = |place: path::PluginPath<'_>| {
                let rest = place.rest.trim_end_matches(".lua").replace('/', ".");
                format!("kong.plugins.{}.{rest}", place.name)
            };
            rockspec.modules = placed
                .into_iter()
                .map(|(place, file)| (module(place), file))
                .collect();
            rockspec.dir = base;
            return;
        }
    }
}
