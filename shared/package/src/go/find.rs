//! Finds the executables of a plugin in Go in a file, a directory or an archive, and packs them.
//!
//! go-pdk is Kong's library for plugins in Go. An executable that is built with it prints the
//! plugin's name, version and schema when it is run with `-dump`. That output is the *dump*.
//!
//! 1. Collect the executables that were built with go-pdk, and kctl's own files.
//! 2. Group the executables by plugin, and choose one plugin and its data files.
//! 3. Get its [`Dump`], from a file or by running the executable. The dump names the plugin.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{Architecture, DUMP_FILE, SERVER_FILE};

use super::data::{DataFiles, data_path};
use super::file_name::stem;
use super::source::GoFiles;
use super::{Dump, ServerOptions};
use crate::error::{packing_error, parse_plugin_name, quote_name, quote_names};
use crate::format::Format;
use crate::package::Package;
use crate::path::full_path;
use crate::source::MAX_LEFT_OUT;
use crate::{DECLARATION_FILE, LoadOptions, LoadedPackage, path};

/// How to replace a plugin that is built in an old form.
const REBUILD_HINT: &str = "build it as an executable with go-pdk 0.7 or later, whose main calls \
                            server.StartServer: go get github.com/Kong/go-pdk@latest";
/// Runs `-dump` as the current user, or as `nobody` in place of root.
const DEFAULT_USER: Option<(u32, u32)> = None;

/// The builds of one plugin.
struct PluginBuilds {
    /// The file name that they share, without version and platform.
    stem: String,
    /// The path of each executable in [`GoFiles::files`].
    executables: BTreeMap<Architecture, String>,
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
    let mut go_files = GoFiles::read(path, other_builds)?;
    let builds = go_files.choose_plugin(options.name.as_ref())?;
    let Some(PluginBuilds { stem, executables }) = builds else {
        return match go_files.explain_missing_executable(path) {
            Some(error) => Err(error),
            None => Ok(None),
        };
    };

    let dump_file = go_files.take_file(DUMP_FILE, &executables);
    let declaration = go_files.take_file(DECLARATION_FILE, &executables);
    let server_file = go_files.take_file(SERVER_FILE, &executables);
    let mut server = ServerOptions::parse(&server_file.unwrap_or_default())?;
    if let Some(args) = &options.server_args {
        server.override_args(args.clone());
    }
    let data = go_files.choose_data(&executables, &server)?;
    server.files = data.packed.keys().cloned().collect();

    let dump = match dump_file {
        Some(text) => parse_dump_file(&text)?,
        None => {
            let name = match &options.name {
                Some(name) => name.clone(),
                None => parse_plugin_name(&stem)?,
            };
            run_dump(&name, &executables, &go_files, &data, server.args())?
        }
    };
    let plugin = parse_plugin_name(dump.name())?;
    if let Some(name) = options.name.as_ref().filter(|name| **name != plugin) {
        let message = format!("its -dump names the plugin {plugin}, not {name}");
        return Err(Fault::new(Code::NAME_MISMATCH, message).hint("leave --name out"));
    }

    let mut files = vec![(DUMP_FILE.to_owned(), dump.to_bytes())];
    // For each executable: its path in the artifact, and its path in the user's source.
    let mut origins = Vec::new();
    files.extend(declaration.map(|bytes| (DECLARATION_FILE.to_owned(), bytes)));
    for (architecture, origin) in executables {
        files.extend(
            data.packed
                .iter()
                .map(|(file, bytes)| (data_path(architecture, file), bytes.clone())),
        );
        let path_in_release = architecture.executable(&plugin);
        files.push((
            path_in_release.clone(),
            go_files.files.remove(&origin).unwrap_or_default(),
        ));
        origins.push((full_path(&plugin, &path_in_release), origin));
    }
    let package = Package {
        left_out: data.left_out.into_iter().take(MAX_LEFT_OUT).collect(),
        ..server.apply(Package::new(plugin, files)?)?
    };
    // Rejects an invalid kctl.toml.
    package.nginx_settings()?;
    Ok(Some(LoadedPackage {
        origins,
        ..package.into()
    }))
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

/// The error for a source with a plugin in the form of Kong 2.0.
pub fn find_old_form(path: &Path) -> Option<Fault> {
    GoFiles::read(path, &[]).ok()?.explain_shared_object()
}

/// The priority that a package's executable states with these variables; `None` if it does not run.
pub fn query_priority(package: &Package, variables: &BTreeMap<String, String>) -> Option<i32> {
    let architecture = Architecture::native()?;
    let executable = package.file(&architecture.executable(&package.plugin))?;
    let options = ServerOptions::of(package);
    let mut data = DataFiles::default();
    for file in &options.files {
        data.packed.insert(
            file.clone(),
            package.file(&data_path(architecture, file))?.to_vec(),
        );
    }
    let (_dir, file) = write_temporary_executable(&package.plugin, executable, &data).ok()?;
    Dump::query(&file, options.args(), DEFAULT_USER, variables)
        .ok()?
        .priority()
}

fn parse_dump_file(text: &[u8]) -> Result<Dump, Fault> {
    Dump::parse(text).map_err(|why| {
        Fault::new(Code::NO_PLUGIN_FOUND, format!("{DUMP_FILE} {why}"))
            .hint("delete it, or write it again with -dump")
    })
}

impl GoFiles {
    /// The paths of the executables for Linux, by plugin.
    fn group_by_plugin(&self) -> BTreeMap<&str, Vec<(Architecture, &String)>> {
        let mut plugins: BTreeMap<&str, Vec<(Architecture, &String)>> = BTreeMap::new();
        for (path, bytes) in &self.files {
            if let Some(Format::Linux(architecture)) = Format::of(bytes) {
                plugins
                    .entry(stem(path))
                    .or_default()
                    .push((architecture, path));
            }
        }

        plugins
    }

    /// Removes and returns the file of this name that is nearest to the root. Among several plugins,
    /// it must be the nearest one above the plugin's `executables`.
    fn take_file(
        &mut self,
        name: &str,
        executables: &BTreeMap<Architecture, String>,
    ) -> Option<Vec<u8>> {
        let paths = self
            .files
            .keys()
            .filter(|path| path::file_name(path) == name);
        let depth = |path: &&String| path::parts(path).count();
        let is_above = |path: &&String| {
            executables
                .values()
                .any(|executable| executable.starts_with(path.trim_end_matches(name)))
        };
        let found = if self.group_by_plugin().len() > 1 {
            paths.filter(is_above).max_by_key(depth)
        } else {
            paths.min_by_key(depth)
        };
        let path = found?.clone();
        self.files.remove(&path)
    }

    /// All executables get the same data files, from beside any of them.
    fn choose_data(
        &self,
        executables: &BTreeMap<Architecture, String>,
        options: &ServerOptions,
    ) -> Result<DataFiles, Fault> {
        let mut all = DataFiles::default();
        let mut left_out_by_all: Option<BTreeSet<String>> = None;
        for executable in executables.values() {
            let dir = Path::new(executable).parent().unwrap_or(Path::new(""));
            let data = DataFiles::choose(&self.others, &self.files[executable], dir, options)?;
            all.packed.extend(data.packed);
            left_out_by_all = match left_out_by_all {
                None => Some(data.left_out),
                Some(so_far) => Some(so_far.intersection(&data.left_out).cloned().collect()),
            };
        }
        all.left_out = left_out_by_all.unwrap_or_default();
        Ok(all)
    }

    fn explain_shared_object(&self) -> Option<Fault> {
        let message = format!(
            "{} is a plugin in Go in the form of Kong 2.0, a shared object for go-pluginserver",
            quote_name(self.shared_object.as_ref()?)
        );
        Some(Fault::new(Code::NO_PLUGIN_FOUND, message).hint(REBUILD_HINT))
    }

    /// Chooses the plugin called `name`, or else the only one. Returns `None` if there is no
    /// executable for Linux.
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
            let other = executables.insert(architecture, path.clone());
            if let Some(other) = other.filter(|other| self.files[other] != self.files[path]) {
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

    /// Builds the error for a source that has only builds for other systems, or only Go code. Its
    /// hint says how to build for Linux. Returns `None` if the source has neither.
    fn explain_missing_executable(&self, path: &Path) -> Option<Fault> {
        if let Some(error) = self.explain_shared_object() {
            return Some(error);
        }
        let foreign = self
            .files
            .iter()
            .find_map(|(path, bytes)| match Format::of(bytes)? {
                Format::Other(system) => Some((path, system)),
                Format::Linux(_) => None,
            });
        if let Some((file, system)) = foreign {
            let message = format!("{} is built for {system}", quote_name(file));
            return Some(
                Fault::new(Code::ARCHITECTURE_MISSING, message).hint(build_hint(stem(file))),
            );
        }

        if !self.has_go_sources() && path.extension().is_none_or(|end| end != "go") {
            return None;
        }
        let real_path = fs::canonicalize(path).ok()?;
        let source_dir = if real_path.extension().is_some_and(|end| end == "go") {
            real_path.parent()?
        } else {
            &real_path
        };
        let name = source_dir.file_name().unwrap_or_default().to_string_lossy();
        let message =
            "it has Go sources, but no executable that is built with go-pdk; kctl compiles nothing";
        Some(
            Fault::new(Code::NO_PLUGIN_FOUND, message).hint(build_hint(crate::naming::stem(&name))),
        )
    }
}

fn build_hint(name: &str) -> String {
    let name = PluginName::parse(name).map_or("NAME".to_owned(), |name| name.to_string());
    let command = Architecture::build_command(Architecture::native_name(), &name);
    format!(
        "in the directory of its main package, run: {command} . \
         && kctl plugin install ./{name} --all-nodes"
    )
}

/// The file is deleted when the returned directory is dropped.
fn write_temporary_executable(
    name: &PluginName,
    bytes: &[u8],
    data: &DataFiles,
) -> io::Result<(tempfile::TempDir, PathBuf)> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join(name.as_str());
    for (path, content) in &data.packed {
        let data_file = dir.path().join(path);
        fs::create_dir_all(data_file.parent().unwrap_or(dir.path()))?;
        fs::write(data_file, content)?;
    }
    fs::write(&file, bytes)?;
    fs::set_permissions(&file, Permissions::from_mode(0o755))?;
    Ok((dir, file))
}

/// Runs `-dump` on a copy of this machine's executable. The copy has the name that the executable
/// will have on the nodes, because go-pdk takes the plugin's name from the file.
fn run_dump(
    name: &PluginName,
    executables: &BTreeMap<Architecture, String>,
    go_files: &GoFiles,
    data: &DataFiles,
    args: &[String],
) -> Result<Dump, Fault> {
    let manual_hint =
        format!("put it into a directory, with the output of its -dump as {DUMP_FILE}");
    let Some(path) = Architecture::native().and_then(|local_arch| executables.get(&local_arch))
    else {
        let local_arch = Architecture::native_name();
        let built = Vec::from_iter(executables.keys().map(|a| a.as_str()));
        let message = format!(
            "{name} is built only for {}, so this machine ({local_arch}) cannot run its -dump",
            built.join(", ")
        );
        let command =
            Architecture::build_command(local_arch, &format!("{name}-linux-{local_arch}"));
        return Err(
            Fault::new(Code::ARCHITECTURE_MISSING, message).hint(format!(
                "name a directory that also has this build: {command}; or {manual_hint}"
            )),
        );
    };

    let (_dir, file) =
        write_temporary_executable(name, &go_files.files[path], data).map_err(|error| {
            packing_error(
                Code::IO,
                format!("cannot copy {}: {error}", quote_name(path)),
            )
        })?;

    Dump::query(&file, args, DEFAULT_USER, &BTreeMap::new()).map_err(|why| {
        Fault::new(
            Code::NO_PLUGIN_FOUND,
            format!("{} with -dump {why}", quote_name(path)),
        )
        .hint(format!(
            "{REBUILD_HINT}. kctl runs it in TMPDIR, without variables and not as root; \
             if it needs more, {manual_hint}"
        ))
    })
}
