//! Finds the executables of a plugin in Go in a file, a directory or an archive, and packs them.
//!
//! go-pdk is Kong's library for plugins in Go. An executable that is built with it prints the
//! plugin's name, version and schema when it is run with `-dump`.
//!
//! 1. Read the source into [`GoFiles`]. Its `files` are the executables that were built with go-pdk
//!    and kctl's own files; its `others` may be data.
//! 2. Group the executables by plugin, and choose one plugin and its data files.
//! 3. Get its [`Dump`], from a file or by running the executable. The dump names the plugin.

mod explain;
mod run;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Architecture, DUMP_FILE, SERVER_FILE};

use super::data::{DataFiles, data_path};
use super::file_name::stem;
use super::source::GoFiles;
use super::{Dump, ServerOptions};
use crate::error::{parse_plugin_name, quote_name, quote_names};
use crate::format::ExecutableFormat;
use crate::package::Package;
use crate::path::full_path;
use crate::source::MAX_LEFT_OUT;
use crate::{DECLARATION_FILE, LoadOptions, LoadedPackage, path};
pub use run::query_priority;
use run::run_dump;

/// The path in the user's source of a plugin's executable for each architecture.
type Executables = BTreeMap<Architecture, String>;

/// The builds of one plugin.
struct PluginBuilds {
    /// The file name that they share, without version and platform.
    stem: String,
    executables: Executables,
}

/// Packs the plugin in Go at `path`; `None` if nothing there looks like one. Runs the executable
/// for this machine with `-dump`, unless the source has that output as a file. `other_builds`
/// are further sources of the same plugin, for other architectures.
///
/// # Errors
/// `NO_PLUGIN_FOUND` for sources and for other programs, `ARCHITECTURE_MISSING`,
/// `MULTIPLE_PLUGINS`, `PLUGIN_TWICE`, `NAME_MISMATCH`, `ARCHIVE_TOO_LARGE`, and those of an
/// invalid name.
pub fn load(
    path: &Path,
    other_builds: &[PathBuf],
    options: &LoadOptions,
) -> Result<Option<LoadedPackage>, Fault> {
    let go_files = GoFiles::read(path, other_builds)?;
    if let Some(builds) = go_files.choose_plugin(options.name.as_ref())? {
        return pack(go_files, builds, options).map(Some);
    }
    match go_files.explain_missing_executable(path) {
        Some(error) => Err(error),
        None => Ok(None),
    }
}

fn pack(
    mut go_files: GoFiles,
    PluginBuilds { stem, executables }: PluginBuilds,
    options: &LoadOptions,
) -> Result<LoadedPackage, Fault> {
    let dump_file = go_files.take_file(DUMP_FILE, &executables);
    let declaration = go_files.take_file(DECLARATION_FILE, &executables);
    let server_file = go_files.take_file(SERVER_FILE, &executables);
    let mut server_options = ServerOptions::parse(&server_file.unwrap_or_default())?;
    if let Some(args) = &options.server_args {
        server_options.override_args(args.clone());
    }
    let data = go_files.choose_data(&executables, &server_options)?;
    // The release records the exact data files, in place of the folders that the author has listed.
    server_options.files = data.packed.keys().cloned().collect();

    let dump = match dump_file {
        Some(text) => parse_dump_file(&text)?,
        None => {
            // The executable needs a name to run under. The final name comes from its dump.
            let name = match &options.name {
                Some(name) => name.clone(),
                None => parse_plugin_name(&stem)?,
            };
            run_dump(&name, &executables, &go_files, &data, server_options.args())?
        }
    };
    let plugin = read_plugin_name(&dump, options)?;

    let mut files = vec![(DUMP_FILE.to_owned(), dump.to_bytes())];
    files.extend(declaration.map(|bytes| (DECLARATION_FILE.to_owned(), bytes)));
    files.extend(go_files.take_executables_with_data(&plugin, &executables, &data));
    let origins = list_origins(&plugin, executables);

    let mut package = server_options.apply(Package::new(plugin, files)?)?;
    package.left_out = data.left_out.into_iter().take(MAX_LEFT_OUT).collect();
    // Reading the settings parses kctl.toml, and so rejects an invalid one.
    package.nginx_settings()?;
    Ok(LoadedPackage {
        origins,
        ..package.into()
    })
}

/// The name in the dump, which must agree with the user's `--name`.
fn read_plugin_name(dump: &Dump, options: &LoadOptions) -> Result<PluginName, Fault> {
    let plugin = parse_plugin_name(dump.name())?;
    if let Some(name) = options.name.as_ref().filter(|name| **name != plugin) {
        let message = format!("its -dump names the plugin {plugin}, not {name}");
        return Err(Fault::new(Code::NAME_MISMATCH, message).hint("leave --name out"));
    }
    Ok(plugin)
}

/// Pairs the installed path of each executable with its path in the user's source.
fn list_origins(plugin: &PluginName, executables: Executables) -> Vec<(String, String)> {
    let mut origins = Vec::new();
    for (architecture, source_path) in executables {
        let installed_path = full_path(plugin, &architecture.executable(plugin));
        origins.push((installed_path, source_path));
    }
    origins
}

/// The plugins that have an executable for Linux at `path`; empty if `path` cannot be read. It runs
/// none of them.
pub fn list_plugins(path: &Path) -> BTreeSet<String> {
    let go_files = GoFiles::read(path, &[]).unwrap_or_default();
    go_files
        .group_by_plugin()
        .into_keys()
        .map(str::to_owned)
        .collect()
}

/// The error for a source whose plugin in Go is a shared object, as Kong 2.0 needed it.
pub fn find_old_form(path: &Path) -> Option<Fault> {
    GoFiles::read(path, &[]).ok()?.explain_shared_object()
}

fn parse_dump_file(text: &[u8]) -> Result<Dump, Fault> {
    Dump::parse(text).map_err(|why| {
        Fault::new(Code::NO_PLUGIN_FOUND, format!("{DUMP_FILE} {why}"))
            .hint("delete it, or write it again with -dump")
    })
}

fn contains_executable(directory: &str, executables: &Executables) -> bool {
    executables.values().any(|path| path.starts_with(directory))
}

impl GoFiles {
    /// The paths of the executables for Linux, by plugin.
    fn group_by_plugin(&self) -> BTreeMap<&str, Vec<(Architecture, &String)>> {
        let mut plugins: BTreeMap<&str, Vec<(Architecture, &String)>> = BTreeMap::new();
        for (path, bytes) in &self.files {
            if let Some(ExecutableFormat::Linux(architecture)) = ExecutableFormat::of(bytes) {
                plugins
                    .entry(stem(path))
                    .or_default()
                    .push((architecture, path));
            }
        }

        plugins
    }

    /// Removes one of kctl's own files, such as kctl.toml, and returns its content.
    fn take_file(&mut self, name: &str, executables: &Executables) -> Option<Vec<u8>> {
        let mut paths: Vec<&String> = self.files.keys().collect();
        paths.retain(|path| path::file_name(path) == name);
        let depth = |path: &&String| path::parts(path).count();
        let has_several_plugins = self.group_by_plugin().len() > 1;
        let path = if has_several_plugins {
            // Each plugin may have such a file, so take the nearest above this one's executables.
            paths.retain(|path| contains_executable(path.trim_end_matches(name), executables));
            paths.into_iter().max_by_key(depth)?.clone()
        } else {
            // Take the one nearest to the root of the source.
            paths.into_iter().min_by_key(depth)?.clone()
        };
        self.files.remove(&path)
    }

    /// Removes the executables, and returns them by their paths in the release. Adds a copy of all
    /// data files beside each.
    fn take_executables_with_data(
        &mut self,
        plugin: &PluginName,
        executables: &Executables,
        data: &DataFiles,
    ) -> Vec<(String, Vec<u8>)> {
        let mut files = Vec::new();
        for (&architecture, source_path) in executables {
            for (file, bytes) in &data.packed {
                files.push((data_path(architecture, file), bytes.clone()));
            }
            let executable = self.files.remove(source_path).unwrap_or_default();
            files.push((architecture.executable(plugin), executable));
        }
        files
    }

    /// Chooses the data files that any of the executables needs. A file is reported as left out
    /// only if all executables leave it out.
    fn choose_data(
        &self,
        executables: &Executables,
        options: &ServerOptions,
    ) -> Result<DataFiles, Fault> {
        let mut all = DataFiles::default();
        let mut left_out_by_each = Vec::new();
        for executable in executables.values() {
            let dir = Path::new(executable).parent().unwrap_or(Path::new(""));
            let data = DataFiles::choose(&self.others, &self.files[executable], dir, options)?;
            all.packed.extend(data.packed);
            left_out_by_each.push(data.left_out);
        }
        let left_out_by_all = left_out_by_each.into_iter().reduce(|a, b| &a & &b);
        all.left_out = left_out_by_all.unwrap_or_default();
        Ok(all)
    }

    /// Chooses the plugin whose files are called `name`, or else the only one; [`read_plugin_name`]
    /// compares `name` with its dump later. Returns `None` if there is no executable for Linux.
    fn choose_plugin(&self, name: Option<&PluginName>) -> Result<Option<PluginBuilds>, Fault> {
        let mut plugins = self.group_by_plugin();
        let chosen = name.and_then(|name| plugins.remove_entry(name.as_str()));
        if chosen.is_none() && plugins.len() > 1 {
            let message = format!(
                "it contains {} plugins: {}",
                plugins.len(),
                quote_names(plugins.keys())
            );
            return Err(Fault::new(Code::MULTIPLE_PLUGINS, message).hint("choose one with --name"));
        }

        let Some((stem, paths)) = chosen.or_else(|| plugins.pop_first()) else {
            return Ok(None);
        };
        let mut executables = BTreeMap::new();
        for (architecture, path) in paths {
            // Two copies of one build do no harm.
            if let Some(other) = executables.insert(architecture, path.clone())
                && self.files[&other] != self.files[path]
            {
                let message = format!(
                    "{} and {} are different builds for {architecture}",
                    quote_name(&other),
                    quote_name(path)
                );
                return Err(Fault::new(Code::PLUGIN_TWICE, message)
                    .hint("delete one, or name the other one alone"));
            }
        }
        Ok(Some(PluginBuilds {
            stem: stem.to_owned(),
            executables,
        }))
    }
}
