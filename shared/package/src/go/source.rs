//! Reads the executables, directories and archives from which a plugin in Go is packed.
//!
//! Compiled files and kctl's own, such as kctl.toml, are read at once. All others are only listed,
//! and [`super::data`] later picks the plugin's data files among them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use memchr::memmem;

use super::check_size_limit;
use crate::archive;
use crate::error::{file_too_large, quote_name, read_error};
use crate::format::HEAD_LEN;
use crate::limits::{MAX_ARTIFACT, MAX_ENTRIES, MAX_EXECUTABLE, MAX_FILE_BYTES, MAX_UNPACKED};
use crate::path;
use crate::path::is_kctl_file;
use crate::tree::{Body, Node, Tree, is_compiled_or_kctl_file, link_in_plugin_error};

/// The name of a command-line flag that every executable of go-pdk contains. Programs in a
/// directory that lack these bytes are ignored, and so never run.
const GO_PDK_MARKER: &[u8] = b"kong-prefix";
/// A part of the symbols that Go's linker writes only with `-buildmode=plugin`.
const GO_SHARED_OBJECT_MARKER: &[u8] = b"link.pkghash";

/// The one hidden file that programs commonly read. It is never packed, but listed, so that the
/// user gets a warning if the program names it. Other hidden files are skipped.
const DOTENV: &str = ".env";

/// The files of a source, by their paths within it.
#[derive(Debug, Default)]
pub(super) struct GoFiles {
    /// Executables of go-pdk for any system, and kctl's own files.
    pub files: BTreeMap<String, Vec<u8>>,
    /// The remaining files. A folder beside a named executable is listed too, as `NAME/`.
    pub others: BTreeMap<String, OtherFile>,
    /// The path of a plugin that is built as a shared object, as for Kong 2.0. It only gets an
    /// error.
    pub shared_object: Option<String>,
    /// How many directory entries were visited. Those beyond [`MAX_ENTRIES`] are ignored.
    entry_count: usize,
}

/// A file that may be data of the plugin.
#[derive(Debug)]
pub(super) enum OtherFile {
    OnDisk(PathBuf),
    InArchive(Vec<u8>),
    TooLarge(u64),
    Link,
    /// It cannot be packed: it is hidden or compiled, or lies beside an executable that the user
    /// has named alone.
    Excluded,
}

impl OtherFile {
    pub fn read(&self, path: &str) -> Result<Vec<u8>, Fault> {
        match self {
            Self::OnDisk(file) => fs::read(file).map_err(|error| read_error(&error, path)),
            Self::InArchive(bytes) => Ok(bytes.clone()),
            Self::TooLarge(size) => Err(file_too_large(path, *size)),
            Self::Link => Err(link_in_plugin_error(path)),
            Self::Excluded => {
                let message = format!("{} cannot be a data file", quote_name(path));
                Err(Fault::new(Code::PATH_INVALID, message)
                    .hint("install hidden and compiled files without kctl"))
            }
        }
    }
}

impl GoFiles {
    /// Reads `path`, and further sources with builds of the same plugin. Several sources may have
    /// files of the same name, so each then gets a prefix: `dist_arm64/` for `dist/arm64`.
    pub fn read(path: &Path, other_builds: &[PathBuf]) -> Result<Self, Fault> {
        if other_builds.is_empty() {
            return Self::read_one(path);
        }
        let mut all = Self::default();
        for source in other_builds.iter().map(PathBuf::as_path).chain([path]) {
            let one = Self::read_one(source)?;
            let folder = source.to_string_lossy().replace('/', "_");
            let with_prefix = |file: String| format!("{folder}/{file}");
            all.files.extend(
                one.files
                    .into_iter()
                    .map(|(file, bytes)| (with_prefix(file), bytes)),
            );
            all.others.extend(
                one.others
                    .into_iter()
                    .map(|(file, content)| (with_prefix(file), content)),
            );
        }
        Ok(all)
    }

    fn read_one(path: &Path) -> Result<Self, Fault> {
        let mut go_files = Self::default();
        let name = path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        if path.is_dir() {
            go_files.walk(path, "")?;
        } else if path.is_file() {
            match read_if_compiled_or_kctl_file(path, &name)? {
                // Any other file may be an archive.
                None => go_files.add_archive(path),
                // A library is never the plugin's executable, even if the user names it.
                Some(bytes) if path::is_native_library(&name) => {
                    go_files.add_compiled_or_kctl_file(name, bytes)
                }
                // The user named this program, so skip the search for `GO_PDK_MARKER`. A
                // compressed executable would hide it.
                Some(bytes) => go_files.add_named_executable(path, name, bytes),
            }
        }
        Ok(go_files)
    }

    /// Adds an executable that the user has named. Its neighbours are listed, but never packed.
    fn add_named_executable(&mut self, path: &Path, name: String, bytes: Vec<u8>) {
        let neighbours = fs::read_dir(path.with_file_name("."))
            .into_iter()
            .flatten()
            .flatten();
        for entry in neighbours.take(MAX_ENTRIES) {
            let neighbour = entry.file_name().to_string_lossy().into_owned();
            if neighbour != name {
                let slash = if entry.path().is_dir() { "/" } else { "" };
                self.others.insert(neighbour + slash, OtherFile::Excluded);
            }
        }
        self.files.insert(name, bytes);
    }

    fn walk(&mut self, dir: &Path, prefix: &str) -> Result<(), Fault> {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            self.entry_count += 1;
            if name == DOTENV {
                self.others
                    .insert(format!("{prefix}{name}"), OtherFile::Excluded);
            }
            // `vendor` has the sources of Go's dependencies.
            let is_ignored = name.starts_with('.') || name == "vendor";
            if is_ignored || self.entry_count > MAX_ENTRIES {
                continue;
            }

            let path = format!("{prefix}{name}");
            let metadata = entry
                .metadata()
                .map_err(|error| read_error(&error, &path))?;
            // Links to directories are not followed.
            if metadata.is_dir() {
                self.walk(&entry.path(), &format!("{path}/"))?;
            } else {
                self.add_file(entry.path(), path, &metadata)?;
            }
        }
        Ok(())
    }

    /// Adds a file or link. `metadata` describes a link itself, and not its target.
    fn add_file(
        &mut self,
        disk_path: PathBuf,
        path: String,
        metadata: &fs::Metadata,
    ) -> Result<(), Fault> {
        // `Path::is_file` follows links, so a link to a file counts as that file.
        if disk_path.is_file()
            && let Some(bytes) = read_if_compiled_or_kctl_file(&disk_path, &path)?
        {
            self.add_compiled_or_kctl_file(path, bytes);
            return Ok(());
        }

        let other = if metadata.is_symlink() {
            OtherFile::Link
        } else if metadata.len() > MAX_FILE_BYTES {
            OtherFile::TooLarge(metadata.len())
        } else if metadata.is_file() {
            OtherFile::OnDisk(disk_path)
        } else {
            // A socket, pipe or device.
            return Ok(());
        };
        self.others.insert(path, other);
        Ok(())
    }

    /// Adds the files of an archive. Ignores errors: kctl has first tried to read the same archive
    /// as a plugin in Lua, which reports them.
    fn add_archive(&mut self, path: &Path) {
        let mut tree = Tree::for_executables();
        let mut unpack_budget = MAX_ARTIFACT + MAX_UNPACKED;
        let Ok(file) = File::open(path) else {
            return;
        };
        if archive::read(file, &mut tree, &mut unpack_budget).is_err() {
            return;
        }
        for (path, node) in tree.nodes {
            if path::file_name(&path) == DOTENV {
                self.others.insert(path, OtherFile::Excluded);
            } else if !path::is_hidden(&path) {
                self.add_archive_entry(path, node);
            }
        }
    }

    fn add_archive_entry(&mut self, path: String, node: Node) {
        let other = match node {
            Node::File(Body::Kept(bytes)) if is_compiled_or_kctl_file(&path, &bytes) => {
                self.add_compiled_or_kctl_file(path, bytes);
                return;
            }
            Node::File(Body::Kept(bytes)) => OtherFile::InArchive(bytes),
            Node::File(Body::OverLimit(size)) => OtherFile::TooLarge(size),
            Node::Link => OtherFile::Link,
            Node::Directory | Node::File(Body::Irrelevant) => return,
        };
        self.others.insert(path, other);
    }

    /// Keeps kctl's own files and the executables of go-pdk. Other compiled files are only noted.
    fn add_compiled_or_kctl_file(&mut self, path: String, bytes: Vec<u8>) {
        let has = |marker: &[u8]| memmem::find(&bytes, marker).is_some();
        let is_library = path::is_native_library(&path);
        if is_library && has(GO_SHARED_OBJECT_MARKER) {
            self.shared_object = Some(path);
        } else if is_kctl_file(&path) || (!is_library && has(GO_PDK_MARKER)) {
            self.files.insert(path, bytes);
        } else {
            self.others.insert(path, OtherFile::Excluded);
        }
    }

    pub fn has_go_sources(&self) -> bool {
        self.others
            .keys()
            .any(|path| path.ends_with(".go") && !path.contains("vendor/"))
    }
}

/// Reads a file if its first bytes show that it is compiled, or its name that it is kctl's own.
fn read_if_compiled_or_kctl_file(real_path: &Path, path: &str) -> Result<Option<Vec<u8>>, Fault> {
    let to_fault = |error: io::Error| read_error(&error, path);
    let Ok(file) = File::open(real_path) else {
        return Ok(None);
    };
    let mut bytes = Vec::new();
    (&file)
        .take(HEAD_LEN as u64)
        .read_to_end(&mut bytes)
        .map_err(to_fault)?;
    if !is_compiled_or_kctl_file(path, &bytes) {
        return Ok(None);
    }

    check_size_limit(
        path,
        file.metadata().map_err(to_fault)?.len(),
        MAX_EXECUTABLE,
    )?;
    file.take(MAX_EXECUTABLE)
        .read_to_end(&mut bytes)
        .map_err(to_fault)?;
    Ok(Some(bytes))
}
