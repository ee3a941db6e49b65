//! Finds the executables of a plugin in a file, a directory or an archive, and packs them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::io::{self, Read as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{Architecture, DUMP};

use super::format::{Format, HEAD};
use super::{Dump, at_most};
use crate::archive::{self, unreadable};
use crate::artifact::full_path;
use crate::error::{plugin_name, refused, shown, shown_all};
use crate::limits::{MAX_ARTIFACT, MAX_ENTRIES, MAX_EXECUTABLE, MAX_UNPACKED};
use crate::tree::{Body, Node, Tree};
use crate::{DECLARATION, LoadOptions, LoadedPackage, Package, path};

/// Every executable of go-pdk has the name of this flag. Other programs of a directory are never run.
const MARK: &[u8] = b"kong-prefix";
/// Words that the name of a file may have after that of its plugin, besides a version.
const PLATFORM: [&str; 6] = ["linux", "amd64", "x86", "64", "arm64", "aarch64"];

/// What a source has, by paths within it.
#[derive(Debug, Default)]
struct Found {
    /// Executables for any system, and kctl's own files.
    files: BTreeMap<String, Vec<u8>>,
    /// Directories with Go sources.
    sources: BTreeSet<String>,
    entries: usize,
}

/// Packs the plugin in Go at `path`; `None` if nothing there looks like one. Runs the executable for this machine with `-dump`,
/// unless the source has that output as a file.
///
/// # Errors
/// `NO_PLUGIN_FOUND` for sources and for other programs, `ARCHITECTURE_MISSING`, `MULTIPLE_PLUGINS`, `PLUGIN_TWICE`,
/// `NAME_MISMATCH`, `ARCHIVE_TOO_LARGE`, and those of an invalid name.
pub fn load(path: &Path, options: &LoadOptions) -> Result<Option<LoadedPackage>, Fault> {
    let mut found = Found::read(path)?;
    let dump = found.take(DUMP);
    let declaration = found.take(DECLARATION);
    let (stem, executables) = found.choose(options.name.as_ref())?;
    if executables.is_empty() {
        return found.refusal(path).map_or(Ok(None), Err);
    }

    let dump = match dump {
        Some(text) => Dump::parse(&text).map_err(|why| {
            Fault::new(Code::NO_PLUGIN_FOUND, format!("{DUMP} {why}"))
                .hint("delete it, or write it again with -dump")
        })?,
        None => query(
            &options
                .name
                .clone()
                .map_or_else(|| plugin_name(&stem), Ok)?,
            &executables,
            &found,
        )?,
    };
    let plugin = plugin_name(dump.name())?;
    if let Some(name) = options.name.as_ref().filter(|name| **name != plugin) {
        let message = format!("its -dump names the plugin {plugin}, not {name}");
        return Err(Fault::new(Code::NAME_MISMATCH, message).hint("leave --name out"));
    }

    let mut files = vec![(DUMP.to_owned(), dump.to_bytes())];
    let mut origins = Vec::new();
    files.extend(declaration.map(|bytes| (DECLARATION.to_owned(), bytes)));
    for (architecture, origin) in executables {
        let place = architecture.executable(&plugin);
        files.push((
            place.clone(),
            found.files.remove(&origin).unwrap_or_default(),
        ));
        origins.push((full_path(&plugin, &place), origin));
    }
    let package = Package::new(plugin, files)?;
    package.nginx()?;
    Ok(Some(LoadedPackage {
        origins,
        ..package.into()
    }))
}

/// Whether the content of a file that begins with `head` matters.
pub fn is_kept(path: &str, head: &[u8]) -> bool {
    let name = path::file_name(path);
    let is_program = Format::of(head).is_some() && !path::native(path);
    !path::hidden(path) && (is_program || name == DUMP || name == DECLARATION)
}

impl Found {
    fn read(path: &Path) -> Result<Self, Fault> {
        let mut found = Self::default();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if path.is_dir() {
            found.walk(path, "")?;
        } else if path.is_file() {
            found.add(path, &name)?;
            if !found.files.is_empty() {
                // The user named this program. It may be compressed, which hides the mark.
                return Ok(found);
            }
            found.unpack(path);
        }

        let is_own = |path: &str| [DUMP, DECLARATION].contains(&path::file_name(path));
        found
            .files
            .retain(|path, bytes| is_own(path) || memchr::memmem::find(bytes, MARK).is_some());
        Ok(found)
    }

    fn walk(&mut self, dir: &Path, prefix: &str) -> Result<(), Fault> {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            self.entries += 1;
            if name.starts_with('.') || name == "vendor" || self.entries > MAX_ENTRIES {
                continue;
            }

            // Links to directories are not followed.
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                self.walk(&entry.path(), &format!("{prefix}{name}/"))?;
            } else if entry.path().is_file() {
                self.add(&entry.path(), &format!("{prefix}{name}"))?;
            }
        }
        Ok(())
    }

    fn add(&mut self, real: &Path, path: &str) -> Result<(), Fault> {
        let failed = |error: io::Error| unreadable(&error, path);
        self.note(path);
        let (Ok(file), mut bytes) = (File::open(real), Vec::new()) else {
            return Ok(());
        };
        (&file)
            .take(HEAD as u64)
            .read_to_end(&mut bytes)
            .map_err(failed)?;
        if !is_kept(path, &bytes) {
            return Ok(());
        }

        at_most(path, file.metadata().map_err(failed)?.len(), MAX_EXECUTABLE)?;
        file.take(MAX_EXECUTABLE)
            .read_to_end(&mut bytes)
            .map_err(failed)?;
        self.files.insert(path.to_owned(), bytes);
        Ok(())
    }

    /// Finds nothing in an archive that it cannot read. The reader for Lua has said why.
    fn unpack(&mut self, path: &Path) {
        let mut tree = Tree::for_executables();
        let mut unpacked = MAX_ARTIFACT + MAX_UNPACKED;
        if !File::open(path).is_ok_and(|file| archive::read(file, &mut tree, &mut unpacked).is_ok())
        {
            return;
        }
        for (path, node) in tree.nodes {
            self.note(&path);
            if let Node::File(Body::Kept(bytes)) = node {
                self.files.insert(path, bytes);
            }
        }
    }

    fn note(&mut self, path: &str) {
        if path.ends_with(".go") && !path.contains("vendor/") {
            self.sources
                .insert(path.rsplit_once('/').map_or("", |(dir, _)| dir).to_owned());
        }
    }

    /// The topmost file of this name.
    fn take(&mut self, name: &str) -> Option<Vec<u8>> {
        let paths = self
            .files
            .keys()
            .filter(|path| path::file_name(path) == name);
        let topmost = paths.min_by_key(|path| path::parts(path).count())?.clone();
        self.files.remove(&topmost)
    }

    /// The name of one plugin, and the paths of its executables. `name` chooses among several.
    fn choose(
        &self,
        name: Option<&PluginName>,
    ) -> Result<(String, BTreeMap<Architecture, String>), Fault> {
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
                shown_all(plugins.keys())
            );
            return Err(Fault::new(Code::MULTIPLE_PLUGINS, message).hint("choose one with --name"));
        }

        let (stem, paths) = chosen.or_else(|| plugins.pop_first()).unwrap_or_default();
        let mut executables = BTreeMap::new();
        for (architecture, path) in paths {
            let other = executables.insert(architecture, path.clone());
            if let Some(other) = other.filter(|other| self.files[other] != self.files[path]) {
                let message = format!(
                    "{} and {} are different builds for {architecture}",
                    shown(&other),
                    shown(path)
                );
                return Err(Fault::new(Code::PLUGIN_TWICE, message)
                    .hint("delete one, or name the other one alone"));
            }
        }
        Ok((stem.to_owned(), executables))
    }

    /// How to get an executable for the nodes, if the source has only others, or only Go sources.
    fn refusal(&self, path: &Path) -> Option<Fault> {
        let build = |name: &str| {
            let name = PluginName::parse(name).map_or("NAME".to_owned(), |name| name.to_string());
            let command = Architecture::build_command(Architecture::own_name(), &name);
            format!(
                "in the directory of its main package, run: {command} . && kctl plugin install ./{name} --all-nodes"
            )
        };
        let foreign = self
            .files
            .iter()
            .find_map(|(path, bytes)| match Format::of(bytes)? {
                Format::Other(system) => Some((path, system)),
                Format::Linux(_) => None,
            });
        if let Some((file, system)) = foreign {
            let message = format!("{} is built for {system}", shown(file));
            return Some(Fault::new(Code::ARCHITECTURE_MISSING, message).hint(build(stem(file))));
        }

        self.sources.first()?;
        let real = fs::canonicalize(path).ok()?;
        let named = if real.extension().is_some_and(|end| end == "go") {
            real.parent()?
        } else {
            &real
        };
        let name = named.file_name().unwrap_or_default().to_string_lossy();
        let message =
            "it has Go sources, but no executable that is built with go-pdk; kctl compiles nothing";
        Some(Fault::new(Code::NO_PLUGIN_FOUND, message).hint(build(crate::naming::stem(&name))))
    }
}

/// The name of a file without the version and the platform at its end, as in `my-auth_1.2.0_linux_amd64`.
pub(super) fn stem(path: &str) -> &str {
    let is_version = |word: &str| {
        let numbers = word.strip_prefix('v').unwrap_or(word);
        numbers.contains('.')
            && numbers
                .split('.')
                .all(|number| number.parse::<u32>().is_ok())
    };
    let is_suffix = |suffix: &str| {
        let is_known =
            |word: &str| is_version(word) || word.split('.').all(|part| PLATFORM.contains(&part));
        suffix != "64" && suffix.split(['-', '_']).all(is_known)
    };

    let name = path::file_name(path);
    let cut = name
        .match_indices(['-', '_', '.'])
        .find(|(at, _)| is_suffix(&name[at + 1..]));
    cut.map_or(name, |(at, _)| &name[..at])
}

/// Asks a copy of the executable for this machine, under the name that it will have on the nodes.
fn query(
    name: &PluginName,
    executables: &BTreeMap<Architecture, String>,
    found: &Found,
) -> Result<Dump, Fault> {
    let by_hand = format!("put it into a directory, with the output of its -dump as {DUMP}");
    let Some(path) = Architecture::own().and_then(|own| executables.get(&own)) else {
        let own = Architecture::own_name();
        let built = Vec::from_iter(executables.keys().map(|a| a.as_str()));
        let message = format!(
            "{name} is built only for {}, so this machine ({own}) cannot run its -dump",
            built.join(", ")
        );
        let command = Architecture::build_command(own, &format!("{name}-linux-{own}"));
        return Err(
            Fault::new(Code::ARCHITECTURE_MISSING, message).hint(format!(
                "name a directory that also has this build: {command}; or {by_hand}"
            )),
        );
    };

    let copy = || -> io::Result<_> {
        let dir = tempfile::tempdir()?;
        let file = dir.path().join(name.as_str());
        fs::write(&file, &found.files[path])?;
        fs::set_permissions(&file, Permissions::from_mode(0o755))?;
        Ok((dir, file))
    };
    let (_dir, file) = copy()
        .map_err(|error| refused(Code::IO, format!("cannot copy {}: {error}", shown(path))))?;

    Dump::query(&file, None, &BTreeMap::new()).map_err(|why| {
        Fault::new(Code::NO_PLUGIN_FOUND, format!("{} with -dump {why}", shown(path))).hint(format!(
            "build it with go-pdk's server.StartServer. kctl runs it in TMPDIR, without variables and not as root; \
             if it needs more, {by_hand}"
        ))
    })
}
