//! Reads the `build` table of a rockspec: which Lua modules it installs, and from which files.
//!
//! Modules are in `build.modules` or `build.install.lua`, and `build.platforms` may override both.
//! An entry is usually `["a.b"] = "src/b.lua"`, but may also lack the name, or have several files.
//! Installed files that get no module name are collected in `unnamed_files`.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use super::value::{Key, RockspecGlobals, RockspecValue};
use super::{COPIED_LUA_DIR, Rockspec, for_linux};
use crate::error::{packing_error, quote_name};
use crate::path;

/// Fields of a rockspec that people put into `build`, where LuaRocks ignores them.
const MISPLACED: [&str; 4] = [
    "dependencies",
    "description",
    "source",
    "supported_platforms",
];

/// Fills in the modules of `spec`. Also records mistakes, and why kctl cannot follow a rockspec
/// that runs commands.
pub(super) fn read(spec: &mut Rockspec, globals: &RockspecGlobals) {
    let empty = RockspecValue::Table(Vec::new());
    let build = globals.get("build").unwrap_or(&empty);
    let build_type = build
        .get("type")
        .and_then(RockspecValue::text)
        .unwrap_or("builtin");
    spec.commands_error = reject_commands(&spec.stem, globals, build_type).err();

    // Since format 3.0, LuaRocks searches for the modules itself if the rockspec lists none.
    let is_format_3 = globals
        .get("rockspec_format")
        .and_then(RockspecValue::text)
        .is_some_and(|f| f.starts_with("3."));
    spec.autodetects_modules =
        is_format_3 && matches!(build_type, "builtin" | "module") && build.get("modules").is_none();

    for field in MISPLACED.iter().filter(|f| build.get(f).is_some()) {
        let message = format!("{field} is inside build, where LuaRocks ignores it");
        spec.warnings.push((Code::ROCKSPEC_MISPLACED, message));
    }

    for section in for_linux(Some(build)) {
        read_section(spec, section, build_type);
    }
}

/// Fails if installing the rock would run commands, through its build type or a hook.
fn reject_commands(stem: &str, globals: &RockspecGlobals, build_type: &str) -> Result<(), Fault> {
    if !matches!(build_type, "builtin" | "module" | "none") {
        let message = format!(
            "{stem}.rockspec builds with {}, which runs commands",
            quote_name(build_type)
        );
        return Err(packing_error(Code::ROCKSPEC_BUILD_TYPE, message));
    }
    let hooks = globals
        .get("hooks")
        .and_then(RockspecValue::table)
        .unwrap_or_default();
    if !hooks.is_empty() {
        let message = format!("{stem}.rockspec has a hook, which runs commands");
        return Err(packing_error(Code::ROCKSPEC_HOOKS, message));
    }
    Ok(())
}

/// Adds the modules of `build` itself, or of its override for one platform.
fn read_section(spec: &mut Rockspec, section: &RockspecValue, build_type: &str) {
    // A copied directory named `lua` ends up on the Lua path.
    let copied_dirs = section
        .get("copy_directories")
        .and_then(RockspecValue::table)
        .unwrap_or_default();
    if copied_dirs.iter().any(|(_, dir)| dir.text() == Some("lua")) {
        spec.unnamed_files.push(COPIED_LUA_DIR.into());
    }

    // The build type `none` copies nothing of build.modules.
    let modules = if build_type == "none" {
        None
    } else {
        section.get("modules")
    };
    let installed_lua = section
        .get("install")
        .and_then(|install| install.get("lua"));
    for list in [modules, installed_lua].into_iter().flatten() {
        let Some(entries) = list.table() else {
            let message = format!("a list of modules is a {}, not a table", list.kind());
            spec.warnings.push((Code::ROCKSPEC_MODULES, message));
            continue;
        };
        for (key, value) in entries {
            add_module(spec, key, value);
        }
    }
}

/// Adds one entry of `build.modules` or `build.install.lua`.
fn add_module(spec: &mut Rockspec, key: &Key, value: &RockspecValue) {
    // LuaRocks expects a list of files only for the sources of a C module. A list with a single Lua
    // file is a common mistake, so it counts as a Lua module here.
    let sources = value.get("sources").unwrap_or(value);
    let files: Vec<&str> = match sources {
        RockspecValue::Text(file) => vec![file.as_str()],
        RockspecValue::Table(list) => list.iter().filter_map(|(_, v)| v.text()).collect(),
        _ => return,
    };

    match files.as_slice() {
        [file] if file.ends_with(".lua") => add_lua_module(spec, key, file),
        [file] if file.ends_with(".so") => add_library(spec, key, file),
        files => add_c_sources_or_data(spec, key, files),
    }
}

fn add_lua_module(spec: &mut Rockspec, key: &Key, file: &str) {
    let module = match key {
        Key::Name(name) => name.replace('/', "."),
        // In a list of files, the path of a file gives the name of its module.
        Key::Index(_) => match path::split_plugin_path(file) {
            Some(place) => plugin_module_name(place),
            None => {
                // Outside `kong/plugins`, the path does not show where the module's name begins.
                spec.unnamed_files.push(file.to_owned());
                return;
            }
        },
    };

    // An entry for a platform replaces the general one.
    spec.modules.retain(|(name, _)| *name != module);
    spec.modules.push((module, file.to_owned()));
}

/// LuaRocks takes only the directory from the key: `["a.b"] = "lib/c.so"` installs `a/c.so`.
fn add_library(spec: &mut Rockspec, key: &Key, file: &str) {
    let module_path = match key {
        Key::Name(name) => name.replace('.', "/"),
        Key::Index(_) => String::new(),
    };
    let folder = module_path
        .strip_suffix(path::file_name(&module_path))
        .unwrap_or_default();
    let installed_path = format!("{folder}{}", path::file_name(file));
    spec.libraries.push((installed_path, file.to_owned()));
}

/// Records files that give no Lua module. If they are C sources, `spec.c_module` names their
/// module.
fn add_c_sources_or_data(spec: &mut Rockspec, key: &Key, files: &[&str]) {
    if let Key::Name(name) = key
        && files.iter().any(|file| file.ends_with(".c"))
    {
        spec.c_module = Some(name.clone());
    }
    spec.unnamed_files
        .extend(files.iter().map(|file| (*file).to_owned()));
}

/// `kong.plugins.x.a` for `kong/plugins/x/a.lua` and `kong/plugins/x/a/init.lua`.
fn plugin_module_name(place: path::PluginPath<'_>) -> String {
    let without_extension = place.rest.trim_suffix(".lua");
    let dotted = without_extension.replace('/', ".");
    let rest = dotted.trim_suffix(".init");
    format!("kong.plugins.{}.{rest}", place.name)
}
