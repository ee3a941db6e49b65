//! Reads which file each module has, in all the forms that a rockspec's `build` may use.

use kctl_shared::codes::Code;

use super::value::{Key, RockspecGlobals, Value};
use super::{Rockspec, for_linux};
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
    let empty = Value::Table(Vec::new());
    let build = globals.get("build").unwrap_or(&empty);
    let build_type = build.get("type").and_then(Value::text).unwrap_or("builtin");
    if !matches!(build_type, "builtin" | "module" | "none") {
        let message = format!(
            "{}.rockspec builds with {}, which runs commands",
            spec.stem,
            quote_name(build_type)
        );
        spec.refusal = Some(packing_error(Code::ROCKSPEC_BUILD_TYPE, message));
    }

    let is_format_3 = globals
        .get("rockspec_format")
        .and_then(Value::text)
        .is_some_and(|f| f.starts_with("3."));
    spec.autodetects_modules =
        is_format_3 && matches!(build_type, "builtin" | "module") && build.get("modules").is_none();

    let hooks = globals
        .get("hooks")
        .and_then(Value::table)
        .unwrap_or_default();
    if !hooks.is_empty() && spec.refusal.is_none() {
        let message = format!("{}.rockspec has a hook, which runs commands", spec.stem);
        spec.refusal = Some(packing_error(Code::ROCKSPEC_HOOKS, message));
    }

    for field in MISPLACED.iter().filter(|f| build.get(f).is_some()) {
        let message = format!("{field} is inside build, where LuaRocks ignores it");
        spec.warnings.push((Code::ROCKSPEC_MISPLACED, message));
    }

    for section in for_linux(Some(build)) {
        // `none` copies nothing of build.modules.
        let modules = if build_type == "none" {
            None
        } else {
            section.get("modules")
        };
        let install = section.get("install").and_then(|i| i.get("lua"));
        let copied_dirs = section
            .get("copy_directories")
            .and_then(Value::table)
            .unwrap_or_default();
        if copied_dirs
            .iter()
            .any(|(_, directory)| directory.text() == Some("lua"))
        {
            spec.unnamed_files.push("lua/".into());
        }
        for list in [modules, install].into_iter().flatten() {
            if list.table().is_none() {
                let message = format!("a list of modules is a {}, not a table", list.kind());
                spec.warnings.push((Code::ROCKSPEC_MODULES, message));
            }
            for (key, value) in list.table().unwrap_or_default() {
                add_module(spec, key, value);
            }
        }
    }
}

/// Adds one entry of `build.modules` or `build.install.lua`.
fn add_module(spec: &mut Rockspec, key: &Key, value: &Value) {
    // A table is LuaRocks's way to name sources of a C module; one Lua file in it is a common
    // mistake.
    let sources = value.get("sources").unwrap_or(value);
    let files: Vec<&str> = match sources {
        Value::Text(file) => vec![file.as_str()],
        Value::Table(list) => list.iter().filter_map(|(_, v)| v.text()).collect(),
        _ => return,
    };

    let file = match files.as_slice() {
        [file] if file.ends_with(".lua") => *file,
        files => {
            if let Key::Name(name) = key
                && files.iter().any(|file| file.ends_with(".c"))
            {
                spec.native = Some(name.clone());
            }
            spec.unnamed_files
                .extend(files.iter().map(|file| (*file).to_owned()));
            return;
        }
    };

    let module = match key {
        Key::Name(name) => name.replace('/', "."),
        // In a list of files, the path of a file gives the name of its module.
        Key::Index(_) => match path::split_plugin_path(file) {
            Some(place) => {
                let rest = place
                    .rest
                    .strip_suffix(".lua")
                    .unwrap_or(place.rest)
                    .replace('/', ".");
                let rest = rest.strip_suffix(".init").unwrap_or(&rest);
                format!("kong.plugins.{}.{rest}", place.name)
            }
            None => return spec.unnamed_files.push(file.to_owned()),
        },
    };

    // An entry for a platform replaces the general one.
    spec.modules.retain(|(m, _)| *m != module);
    spec.modules.push((module, file.to_owned()));
}
