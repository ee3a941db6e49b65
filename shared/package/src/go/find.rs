//! Finds the executables of a plugin in Go in a file, a directory or an archive, and packs them.
//!
//! go-pdk is Kong's library for plugins in Go. An executable that is built with it prints the
//! plugin's name, version and schema when it is run with `-dump`. That output is the *dump*.
//!
//! 1. Collect the executables that were built with go-pdk, and kctl-dump.json and kctl.toml.
//! 2. Group the executables by plugin, and choose one plugin.
//! 3. Get its [`Dump`], from a file or by running the executable. The dump names the plugin.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::io::{self, Read as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{Architecture, DUMP_FILE};

use super::format::{Format, HEAD_LEN};
use super::{Dump, check_size_limit};
use crate::archive::{self, read_error};
use crate::artifact::full_path;
use crate::error::{packing_error, parse_plugin_name, quote_name, quote_names};
use crate::limits::{MAX_ARTIFACT, MAX_ENTRIES, MAX_EXECUTABLE, MAX_UNPACKED};
use crate::tree::{Body, Node, Tree};
use crate::{DECLARATION_FILE, LoadOptions, LoadedPackage, Package, path};

/// The name of a command-line flag that every executable of go-pdk contains. Programs in a
/// directory that lack these bytes are ignored, and so never run.
const GO_PDK_MARKER: &[u8] = b"kong-prefix";
/// Words that describe the platform in a file name such as `my-auth_1.2.0_linux_x86_64`.
const PLATFORM_WORDS: [&str; 6] = ["linux", "amd64", "x86", "64", "arm64", "aarch64"];

/// The files of a directory or archive that matter for a plugin in Go, by their paths within it.
#[derive(Debug, Default)]
struct GoFiles {
    /// Executables for any system, and kctl's own files.
    files: BTreeMap<String, Vec<u8>>,
    /// Directories with Go sources.
    source_dirs: BTreeSet<String>,
    /// How many directory entries were visited. Those beyond [`MAX_ENTRIES`] are ignored.
    entry_count: usize,
}

/// The builds of one plugin.
struct PluginBuilds {
    /// The file name that they share, without version and platform.
    stem: String,
    /// The path of each executable in [`GoFiles::files`].
    executables: BTreeMap<Architecture, String>,
}

/// Packs the plugin in Go at `path`; `None` if nothing there looks like one. Runs the executable
/// for this machine with `-dump`, unless the source has that output as a file.
///
/// # Errors
/// `NO_PLUGIN_FOUND` for sources and for other programs, `ARCHITECTURE_MISSING`,
/// `MULTIPLE_PLUGINS`, `PLUGIN_TWICE`, `NAME_MISMATCH`, `ARCHIVE_TOO_LARGE`, and those of an
/// invalid name.
pub fn load(path: &Path, options: &LoadOptions) -> Result<Option<LoadedPackage>, Fault> {
    let mut go_files = GoFiles::read(path)?;
    let dump_file = go_files.take_file(DUMP_FILE);
    let declaration = go_files.take_file(DECLARATION_FILE);
    let builds = go_files.choose_plugin(options.name.as_ref())?;
    let Some(PluginBuilds { stem, executables }) = builds else {
        return match go_files.explain_missing_executable(path) {
            Some(error) => Err(error),
            None => Ok(None),
        };
    };

    let dump = match dump_file {
        Some(text) => parse_dump_file(&text)?,
        None => {
            let name = match &options.name {
                Some(name) => name.clone(),
                None => parse_plugin_name(&stem)?,
            };
            run_dump(&name, &executables, &go_files)?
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
        let path_in_release = architecture.executable(&plugin);
        files.push((
            path_in_release.clone(),
            go_files.files.remove(&origin).unwrap_or_default(),
        ));
        origins.push((full_path(&plugin, &path_in_release), origin));
    }
    let package = Package::new(plugin, files)?;
    // Rejects an invalid kctl.toml.
    package.nginx_settings()?;
    Ok(Some(LoadedPackage {
        origins,
        ..package.into()
    }))
}

fn parse_dump_file(text: &[u8]) -> Result<Dump, Fault> {
    Dump::parse(text).map_err(|why| {
        Fault::new(Code::NO_PLUGIN_FOUND, format!("{DUMP_FILE} {why}"))
            .hint("delete it, or write it again with -dump")
    })
}

/// Whether the file is a program or one of kctl's own files. `head` has its first bytes.
pub fn is_relevant_file(path: &str, head: &[u8]) -> bool {
    let name = path::file_name(path);
    let is_program = Format::of(head).is_some() && !path::is_native_library(path);
    !path::is_hidden(path) && (is_program || name == DUMP_FILE || name == DECLARATION_FILE)
}

impl GoFiles {
    fn read(path: &Path) -> Result<Self, Fault> {
        let mut go_files = Self::default();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if path.is_dir() {
            go_files.walk(path, "")?;
        } else if path.is_file() {
            go_files.add_file_if_relevant(path, &name)?;
            let was_added = go_files.files.contains_key(&*name);
            if was_added {
                // The user named this program, so skip the search for `GO_PDK_MARKER` below. A
                // compressed executable would hide it.
                return Ok(go_files);
            }
            go_files.add_archive(path);
        }

        let is_kctl_file =
            |path: &str| [DUMP_FILE, DECLARATION_FILE].contains(&path::file_name(path));
        go_files.files.retain(|path, bytes| {
            is_kctl_file(path) || memchr::memmem::find(bytes, GO_PDK_MARKER).is_some()
        });
        Ok(go_files)
    }

    fn walk(&mut self, dir: &Path, prefix: &str) -> Result<(), Fault> {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            self.entry_count += 1;
            if name.starts_with('.') || name == "vendor" || self.entry_count > MAX_ENTRIES {
                continue;
            }

            // Links to directories are not followed.
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                self.walk(&entry.path(), &format!("{prefix}{name}/"))?;
            } else if entry.path().is_file() {
                self.add_file_if_relevant(&entry.path(), &format!("{prefix}{name}"))?;
            }
        }
        Ok(())
    }

    fn add_file_if_relevant(&mut self, real_path: &Path, path: &str) -> Result<(), Fault> {
        let to_fault = |error: io::Error| read_error(&error, path);
        self.record_source_dir(path);
        let Ok(file) = File::open(real_path) else {
            return Ok(());
        };
        let mut bytes = Vec::new();
        (&file)
            .take(HEAD_LEN as u64)
            .read_to_end(&mut bytes)
            .map_err(to_fault)?;
        if !is_relevant_file(path, &bytes) {
            return Ok(());
        }

        check_size_limit(
            path,
            file.metadata().map_err(to_fault)?.len(),
            MAX_EXECUTABLE,
        )?;
        file.take(MAX_EXECUTABLE)
            .read_to_end(&mut bytes)
            .map_err(to_fault)?;
        self.files.insert(path.to_owned(), bytes);
        Ok(())
    }

    /// Adds the files of an archive. Ignores errors: kctl has first tried to read the same archive
    /// as a plugin in Lua, which reports them.
    fn add_archive(&mut self, path: &Path) {
        let mut tree = Tree::for_executables();
        let mut unpack_budget = MAX_ARTIFACT + MAX_UNPACKED;
        if !File::open(path)
            .is_ok_and(|file| archive::read(file, &mut tree, &mut unpack_budget).is_ok())
        {
            return;
        }
        for (path, node) in tree.nodes {
            self.record_source_dir(&path);
            if let Node::File(Body::Kept(bytes)) = node {
                self.files.insert(path, bytes);
            }
        }
    }

    fn record_source_dir(&mut self, path: &str) {
        if path.ends_with(".go") && !path.contains("vendor/") {
            self.source_dirs
                .insert(path.rsplit_once('/').map_or("", |(dir, _)| dir).to_owned());
        }
    }

    /// Removes and returns the file of this name that is nearest to the root.
    fn take_file(&mut self, name: &str) -> Option<Vec<u8>> {
        let paths = self
            .files
            .keys()
            .filter(|path| path::file_name(path) == name);
        let topmost = paths.min_by_key(|path| path::parts(path).count())?.clone();
        self.files.remove(&topmost)
    }

    /// Chooses the plugin called `name`, or else the only one. Returns `None` if there is no
    /// executable for Linux.
    fn choose_plugin(&self, name: Option<&PluginName>) -> Result<Option<PluginBuilds>, Fault> {
        let mut plugins: BTreeMap<&str, Vec<(Architecture, &String)>> = BTreeMap::new();
        for (path, bytes) in &self.files {
            if let Some(Format::Linux(architecture)) = Format::of(bytes) {
                plugins
                    .entry(stem(path))
                    .or_default()
                    .push((architecture, path));
            }
        }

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

        if self.source_dirs.is_empty() {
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

/// The name of a file without the version and the platform at its end, as in
/// `my-auth_1.2.0_linux_amd64`.
pub(super) fn stem(path: &str) -> &str {
    let name = path::file_name(path);
    let cut = name
        .match_indices(['-', '_', '.'])
        .find(|(at, _)| is_build_suffix(&name[at + 1..]));
    cut.map_or(name, |(at, _)| &name[..at])
}

/// Whether the text has only versions and names of platforms.
fn is_build_suffix(suffix: &str) -> bool {
    // `64` counts in `x86_64`, but not alone, as in `base-64`.
    suffix != "64"
        && suffix.split(['-', '_']).all(|word| {
            is_version(word) || word.split('.').all(|part| PLATFORM_WORDS.contains(&part))
        })
}

fn is_version(word: &str) -> bool {
    let numbers = word.strip_prefix('v').unwrap_or(word);
    numbers.contains('.')
        && numbers
            .split('.')
            .all(|number| number.parse::<u32>().is_ok())
}

/// The file is deleted when the returned directory is dropped.
fn write_temporary_executable(
    name: &PluginName,
    bytes: &[u8],
) -> io::Result<(tempfile::TempDir, PathBuf)> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join(name.as_str());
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
        write_temporary_executable(name, &go_files.files[path]).map_err(|error| {
            packing_error(
                Code::IO,
                format!("cannot copy {}: {error}", quote_name(path)),
            )
        })?;

    Dump::query(&file, None, &BTreeMap::new()).map_err(|why| {
        Fault::new(
            Code::NO_PLUGIN_FOUND,
            format!("{} with -dump {why}", quote_name(path)),
        )
        .hint(format!(
            "build it with go-pdk's server.StartServer. kctl runs it in TMPDIR, \
             without variables and not as root; if it needs more, {manual_hint}"
        ))
    })
}
