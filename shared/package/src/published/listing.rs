//! Lists the files that LuaRocks would install from the sources of a rock.
//!
//! The [`Tree`] has these sources in memory. A [`Listing`] pairs each file's installed path, such
//! as `resty/jwt.lua`, with its path in the tree, such as `lib/resty/jwt.lua`.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use crate::error::{packing_error, quote_name};
use crate::layout::{Search, SourceKind, check_listed_files};
use crate::path::{self, ENTRY_POINTS};
use crate::rockspec::{COPIED_LUA_DIR, Rockspec};
use crate::tree::{Listing, Node, Tree, list_files_below};

/// The handlers and schemas of all plugins.
pub(super) fn list_entry_points(tree: &Tree) -> Listing {
    let mut listing = Listing::new();
    for file in tree.nodes.keys() {
        if let Some(place) = path::split_plugin_path(file)
            && ENTRY_POINTS.contains(&place.rest)
            && !path::is_in_ignored_dir(file)
        {
            listing.push((
                format!("kong/plugins/{}/{}", place.name, place.rest),
                file.clone(),
            ));
        }
    }
    listing
}

/// The files that a rockspec installs. Its modules must exist and be Lua. Its precompiled libraries
/// and other files are listed only if they exist.
pub(super) fn list_from_rockspec(tree: &Tree, spec: &Rockspec) -> Result<Listing, Fault> {
    ensure_needs_no_build(spec)?;
    // If a listed file could not be read into the tree, report why.
    check_listed_files(&tree.skipped, spec)?;

    // The rockspec's paths may be relative to any of these directories.
    let bases = Search::new(tree, SourceKind::Archive).base_dirs(tree, spec);
    let find_in_tree = |file: &str| {
        bases
            .iter()
            .filter_map(|base| spec.resolve_path(base, file))
            .find(|path| matches!(tree.nodes.get(path), Some(Node::File(_))))
    };

    let mut listing = Listing::new();
    for (module, file) in spec.installed_modules() {
        let Some(path) = find_in_tree(file) else {
            let message = format!(
                "the rockspec lists {}, which does not exist",
                quote_name(file)
            );
            return Err(packing_error(Code::ROCKSPEC_MODULE_MISSING, message));
        };
        listing.push((module, path));
    }

    for (library, file) in &spec.libraries {
        if let Some(path) = find_in_tree(file) {
            listing.push((library.clone(), path));
        }
    }

    // A file to which the rockspec gives no module name is installed under its file name.
    for file in &spec.unnamed_files {
        let is_directory = file.ends_with('/');
        if !is_directory && let Some(path) = find_in_tree(file) {
            listing.push((path::file_name(file).to_owned(), path));
        }
    }

    // With `copy_directories = { "lua" }`, all files of that directory are installed too. The
    // parser of rockspecs records that setting as an entry of `unnamed_files`.
    let copies_lua_dir = spec.unnamed_files.iter().any(|file| file == COPIED_LUA_DIR);
    if copies_lua_dir && let Some(dir) = spec.resolve_path(&spec.dir, "lua") {
        listing.extend(list_files_below(tree, &format!("{dir}/")));
    }
    Ok(listing)
}

fn ensure_needs_no_build(spec: &Rockspec) -> Result<(), Fault> {
    // The rockspec's build or hooks run commands, which kctl does not do here.
    if let Some(error) = &spec.commands_error {
        return Err(error
            .clone()
            .hint("build it with luarocks, `luarocks pack` it, and give that rock"));
    }
    if let Some(module) = &spec.c_module {
        let message = format!("its module {} is built from C", quote_name(module));
        return Err(Fault::new(Code::NATIVE_NOT_ALLOWED, message).hint(
            "build it with `luarocks build --pack-binary-rock`, and name that file with \
             --allow-native",
        ));
    }
    Ok(())
}
