//! Makes the compiled libraries (`.so`) of a Lua plugin loadable, and finds those that are built
//! for the wrong machine (foreign). A library is a C module for `require`, or is made for LuaJIT's
//! FFI.
//!
//! Lua finds a C module through `lua_package_cpath`, which some of Kong's commands ignore. So each
//! C module `a/b.so` gets a loader `a/b.lua`. That works wherever the release's Lua is found, and
//! follows it through upgrades and rollbacks.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use memchr::memmem;

use crate::format::ExecutableFormat;
use crate::package::Package;
use crate::path::full_path;
use crate::{module_name, path};

const LOADER_HEAD: &str = "-- kctl wrote this file. It loads the library beside it.\n";

/// Whether kctl wrote this Lua file for a C module.
pub fn is_loader(source: &[u8]) -> bool {
    source.starts_with(LOADER_HEAD.as_bytes())
}

/// Adds a loader for each C module, unless a Lua module has its name.
///
/// # Errors
/// Those of [`Package::with_extras`].
pub fn add_loaders(mut package: Package) -> Result<Package, Fault> {
    let has_lua_module = |module: &str| {
        package
            .installed_files()
            .any(|(path, _)| path.ends_with(".lua") && module_name(&path) == module)
    };
    let mut loaders = Vec::new();
    for (path, library) in package.installed_files() {
        let module = module_name(&path);
        if let Some(stem) = path.strip_suffix(".so")
            && let Some(function) = find_entry_function(&module, library)
            && !has_lua_module(&module)
        {
            loaders.push((format!("{stem}.lua"), render_loader(&function)));
        }
    }

    for (path, loader) in loaders {
        package = add_installed_file(package, path, loader)?;
    }
    Ok(package)
}

/// Adds a file by its path on the Lua path, such as `a/b.lua`. A package keeps the files outside
/// `kong/plugins/NAME` in a separate list, its `extras`.
fn add_installed_file(package: Package, path: String, bytes: Vec<u8>) -> Result<Package, Fault> {
    let plugin_dir = full_path(&package.plugin, "");
    if let Some(own_path) = path.strip_prefix(&plugin_dir) {
        return package.with_file(own_path, bytes);
    }
    let mut extras: Vec<_> = package
        .extras
        .iter()
        .map(|file| (file.entry.path.clone(), file.bytes.clone()))
        .collect();
    extras.push((path, bytes));
    package.with_extras(extras)
}

/// The package with only the files of its sources. A version that kctl has generated from the
/// digest is generated anew.
pub fn remove_loaders(mut package: Package) -> Package {
    package.files.retain(|file| !is_loader(&file.bytes));
    package.extras.retain(|file| !is_loader(&file.bytes));
    package.with_fresh_version()
}

/// The function with which `require` opens the module; `None` for a library that is made for FFI.
fn find_entry_function(module: &str, library: &[u8]) -> Option<String> {
    // LuaJIT skips the name up to its first hyphen.
    let name = module.split_once('-').map_or(module, |(_, rest)| rest);
    let function = format!("luaopen_{}", name.replace('.', "_"));
    let is_identifier = function
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    // A symbol table stores names with a final zero, so a search saves parsing the library.
    let is_exported = memmem::find(library, format!("{function}\0").as_bytes()).is_some();
    (is_identifier && is_exported).then_some(function)
}

fn render_loader(function: &str) -> Vec<u8> {
    format!(
        "{LOADER_HEAD}\
         local library = debug.getinfo(1, \"S\").source:match(\"^@(.*)%.lua$\") .. \".so\"\n\
         return assert(package.loadlib(library, \"{function}\"))(...)\n"
    )
    .into_bytes()
}

/// A compiled library of a release.
#[derive(Debug)]
pub struct Library {
    path: String,
    /// The processor, or the system if that is not Linux.
    built_for: &'static str,
}

impl Library {
    /// The error for a `machine`, such as `node n1`, whose `architecture` is another one.
    pub fn mismatch_error(&self, machine: &str, architecture: &str) -> Fault {
        let Self { path, built_for } = self;
        let message = format!("{path} is built for {built_for}, but {machine} has {architecture}");
        Fault::new(Code::ARCHITECTURE_MISSING, message)
            .hint(format!("build the library for Linux on {architecture}"))
    }
}

fn list_libraries(package: &Package) -> impl Iterator<Item = Library> {
    let libraries = package
        .installed_files()
        .filter(|(path, _)| path::is_native_library(path));
    libraries.filter_map(|(path, bytes)| {
        let built_for = match ExecutableFormat::of(bytes)? {
            ExecutableFormat::Linux(architecture) => architecture.as_str(),
            ExecutableFormat::Other(system) => system,
        };
        Some(Library { path, built_for })
    })
}

pub fn has_libraries(package: &Package) -> bool {
    list_libraries(package).next().is_some()
}

/// A C module whose loader would fail on `architecture`.
pub fn find_foreign_module(package: &Package, architecture: &str) -> Option<Library> {
    let has_loader = |library: &Library| {
        let module = module_name(&library.path);
        package
            .installed_files()
            .any(|(path, bytes)| is_loader(bytes) && module_name(&path) == module)
    };
    list_libraries(package).find(|library| library.built_for != architecture && has_loader(library))
}

/// Like [`find_foreign_module`], but also finds a library for FFI that would fail. A plugin may
/// choose among several builds of those, so one library for `architecture` is enough.
pub fn find_foreign_library(package: &Package, architecture: &str) -> Option<Library> {
    let has_matching_build =
        list_libraries(package).any(|library| library.built_for == architecture);
    if has_matching_build {
        find_foreign_module(package, architecture)
    } else {
        // Every library is foreign, so report the first.
        list_libraries(package).next()
    }
}
