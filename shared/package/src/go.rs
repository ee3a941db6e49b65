//! Releases in Go: executables that are built with go-pdk, each of them a plugin server.
//!
//! ```text
//! kctl-dump.json        the dump: the plugin's name and schema, as `NAME -dump` prints them.
//!                       Kong reads this file, so no executable runs as root
//! kctl-server.toml      optional; see [`ServerOptions`]
//! kctl.toml             optional, as for Lua
//! linux-amd64/NAME      at least one executable
//! linux-amd64/…         data files, beside each executable
//! linux-arm64/NAME
//! ```
//!
//! [`load`] packs such a release. This file checks its files, and reads and writes its artifact as
//! a stream, because members and agents hold no executable in memory.
//!
//! The artifact is canonical: a tar in which the same files always give the same bytes. A tar in
//! any other form is rejected.

mod data;
mod dump;
mod file_name;
mod find;
mod server;
mod source;

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use ::tar::Header;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::{Digest, FileEntry};
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Architecture, DUMP_FILE, SERVER_FILE};
use sha2::{Digest as _, Sha256};

use super::archive::fill;
use super::error::{OTHER_BYTES, not_canonical, packing_error, quote_name, read_error, truncated};
use super::format::{ExecutableFormat, HEAD_LEN};
use super::limits::{MAX_EXECUTABLE, MAX_FILE_BYTES};
use super::package::{Package, PackagedFile};
use super::path::{KCTL_FILES, full_path};
use super::ustar::{BLOCK, canonical_header, padding, write_files};
use super::{check, hash_tree, rock};
pub use data::working_dir;
pub use dump::Dump;
pub use find::{find_old_form, list_plugins, load, query_priority};
pub use server::ServerOptions;

/// Gets each executable of an artifact while it is read, with its path in the release.
pub type ExecutableSink<'a> = &'a mut dyn FnMut(&str, &mut dyn Read) -> Result<(), Fault>;

/// Checks the files of a release, as [`read_artifact`] does.
pub(super) fn check_files(plugin: &PluginName, files: &[(String, Vec<u8>)]) -> Result<(), Fault> {
    for (path, bytes) in files {
        check_size(plugin, path, bytes.len() as u64)?;
        check_content(plugin, path, bytes)?;
    }
    let small_files = files
        .iter()
        .filter(|(path, _)| Architecture::of_executable(plugin, path).is_none());
    check::check_totals(small_files.map(|(_, bytes)| bytes))?;
    check::check_collisions(files.iter().map(|(path, _)| path))?;
    require_executable(plugin, files.iter().map(|(path, _)| path))
}

/// Checks the size of an executable, a data file or one of kctl's own files. Rejects any other.
fn check_size(plugin: &PluginName, path: &str, size: u64) -> Result<(), Fault> {
    match Architecture::of_executable(plugin, path) {
        Some(_) => check_size_limit(path, size, MAX_EXECUTABLE),
        None if KCTL_FILES.contains(&path) || data::is_data_path(path) => {
            check_size_limit(path, size, MAX_FILE_BYTES)
        }
        None => {
            let message = format!(
                "{} cannot be a file of a plugin that has a {DUMP_FILE}",
                quote_name(path)
            );
            Err(Fault::new(Code::PATH_INVALID, message)
                .hint(format!("if the plugin is in Lua, delete {DUMP_FILE}")))
        }
    }
}

fn check_size_limit(path: &str, size: u64, limit: u64) -> Result<(), Fault> {
    if size <= limit {
        return Ok(());
    }
    let message = format!(
        "{} has {size} bytes, but at most {limit} are allowed",
        quote_name(path)
    );
    Err(Fault::new(Code::ARCHIVE_TOO_LARGE, message)
        .hint("build it without symbols: go build -ldflags='-s -w'"))
}

/// Checks that the dump describes this plugin, that the server's options are valid, and that an
/// executable is built for the architecture in its path. The first [`HEAD_LEN`] bytes of an
/// executable are enough. All but executables also pass the checks for the files of a Lua plugin.
fn check_content(plugin: &PluginName, path: &str, bytes: &[u8]) -> Result<(), Fault> {
    if path == DUMP_FILE {
        let dump =
            Dump::parse(bytes).map_err(|why| not_canonical(&format!("{DUMP_FILE} {why}")))?;
        if dump.name() != plugin.as_str() {
            let message = format!(
                "{DUMP_FILE} describes {}, not {plugin}",
                quote_name(dump.name())
            );
            return Err(packing_error(Code::NAME_MISMATCH, message));
        }
    }
    if path == SERVER_FILE {
        ServerOptions::parse(bytes)?;
    }
    let Some(architecture) = Architecture::of_executable(plugin, path) else {
        return check::check_installed_file(&full_path(plugin, path), bytes);
    };
    if ExecutableFormat::of(bytes) != Some(ExecutableFormat::Linux(architecture)) {
        let why = format!("{path} is no executable for Linux on {architecture}");
        return Err(not_canonical(&why));
    }
    Ok(())
}

fn require_executable<'a>(
    plugin: &PluginName,
    mut paths: impl Iterator<Item = &'a String>,
) -> Result<(), Fault> {
    if paths.any(|path| Architecture::of_executable(plugin, path).is_some()) {
        return Ok(());
    }
    Err(not_canonical(&format!(
        "it has a {DUMP_FILE}, but no executable"
    )))
}

/// Recognizes the artifact of a release in Go by its first tar header, and returns its plugin. The
/// files are sorted, so that header is for `kong/plugins/NAME/kctl-dump.json`.
pub(super) fn plugin_of_artifact(first_block: &[u8]) -> Option<PluginName> {
    if first_block.len() != BLOCK {
        return None;
    }
    let path = Header::from_byte_slice(first_block).path_bytes();
    let name = str::from_utf8(&path)
        .ok()?
        .strip_circumfix("kong/plugins/", DUMP_FILE)?;
    PluginName::parse(name.strip_suffix('/')?).ok()
}

/// Reads an artifact in one pass. The executables go to `sink`; the package has only their digests.
pub(super) fn read_artifact(
    plugin: PluginName,
    input: &mut dyn Read,
    sink: ExecutableSink<'_>,
) -> Result<Package, Fault> {
    let mut files: Vec<PackagedFile> = Vec::new();
    while let Some((path, size)) = next_header(&plugin, input)? {
        // A canonical artifact has its files sorted, and each only once.
        if files.last().is_some_and(|last| last.entry.path >= path) {
            return Err(not_canonical(OTHER_BYTES));
        }
        files.push(read_file(&plugin, path, size, input, sink)?);
        // Check after each file, to bound the memory. Executables have no `bytes`, so do not count.
        check::check_totals(files.iter().map(|file| &file.bytes))?;
        expect_zeros(input, padding(size))?;
    }

    // The loop has read the first of the two empty blocks at the end. Nothing may follow the
    // second.
    expect_zeros(input, BLOCK)?;
    let trailing_bytes = fill(input, &mut [0]).map_err(framing_error)?;
    if trailing_bytes > 0 {
        return Err(not_canonical(OTHER_BYTES));
    }
    check::check_collisions(files.iter().map(|file| &file.entry.path))?;
    require_executable(&plugin, files.iter().map(|file| &file.entry.path))?;
    Ok(Package::from_checked_files(plugin, files))
}

/// The path in the release and the size of the next file; `None` at the end.
fn next_header(plugin: &PluginName, input: &mut dyn Read) -> Result<Option<(String, u64)>, Fault> {
    let mut block = [0; BLOCK];
    input.read_exact(&mut block).map_err(framing_error)?;
    if block == [0; BLOCK] {
        return Ok(None);
    }

    let header = Header::from_byte_slice(&block);
    let header_path = String::from_utf8_lossy(&header.path_bytes()).into_owned();
    let size = header
        .entry_size()
        .map_err(|_| not_canonical(OTHER_BYTES))?;
    let is_canonical =
        canonical_header(&header_path, size).is_some_and(|expected| *expected.as_bytes() == block);
    let plugin_dir = full_path(plugin, "");
    match header_path.strip_prefix(&plugin_dir) {
        Some(path) if is_canonical => Ok(Some((path.to_owned(), size))),
        _ => Err(not_canonical(OTHER_BYTES)),
    }
}

/// Reads, checks and hashes the content of one file of an artifact.
fn read_file(
    plugin: &PluginName,
    path: String,
    size: u64,
    input: &mut dyn Read,
    sink: ExecutableSink<'_>,
) -> Result<PackagedFile, Fault> {
    check_size(plugin, &path, size)?;
    let is_executable = Architecture::of_executable(plugin, &path).is_some();
    let mut content = HashingReader {
        inner: input.take(size),
        hasher: Sha256::new(),
    };

    let mut bytes = Vec::new();
    let bytes_to_keep = if is_executable { HEAD_LEN as u64 } else { size };
    content
        .by_ref()
        .take(bytes_to_keep)
        .read_to_end(&mut bytes)
        .map_err(|e| read_error(&e, &path))?;
    check_content(plugin, &path, &bytes)?;

    if is_executable {
        // The sink gets the checked head and the unread rest. The package keeps no bytes of it.
        let head = std::mem::take(&mut bytes);
        sink(&path, &mut head.chain(&mut content))?;
        // The digest must also cover what the sink did not read.
        io::copy(&mut content, &mut io::sink()).map_err(|e| read_error(&e, &path))?;
    }
    let missing_bytes = content.inner.limit();
    if missing_bytes > 0 {
        return Err(truncated(&quote_name(&path)));
    }
    Ok(PackagedFile {
        entry: FileEntry {
            path,
            sha256: Digest(content.hasher.finalize().into()),
            size,
        },
        bytes,
    })
}

/// The error for a failed read outside of any file: in a header or in padding.
fn framing_error(error: io::Error) -> Fault {
    read_error(&error, "")
}

fn expect_zeros(input: &mut dyn Read, count: usize) -> Result<(), Fault> {
    let block = &mut [0; BLOCK][..count];
    input.read_exact(block).map_err(framing_error)?;
    if block.iter().all(|byte| *byte == 0) {
        Ok(())
    } else {
        Err(not_canonical(OTHER_BYTES))
    }
}

struct HashingReader<R> {
    inner: R,
    hasher: Sha256,
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(buffer)?;
        self.hasher.update(&buffer[..read]);
        Ok(read)
    }
}

/// Writes the artifact of the release that is placed in `dir`, without holding a file in memory. It
/// checks nothing.
///
/// # Errors
/// Those of [`hash_tree`], and of `out`.
pub fn write_artifact(dir: &Path, plugin: &PluginName, out: &mut impl Write) -> io::Result<()> {
    let open = |file: FileEntry| {
        Ok((
            full_path(plugin, &file.path),
            file.size,
            File::open(dir.join(file.path))?,
        ))
    };
    let (_digest, files) = hash_tree(dir, plugin)?;
    write_files(files.into_iter().map(open), out)
}

/// The name of the file and of the folder of [`write_archive`].
pub fn stem(package: &Package) -> String {
    format!("{}-{}", package.plugin, package.version)
}

/// A gzipped tar with the files of the release in one folder. [`load`] makes the same release of
/// it, and runs nothing.
///
/// # Errors
/// None in practice: it writes to memory.
pub fn write_archive(package: &Package) -> io::Result<Vec<u8>> {
    let gz = ::flate2::GzBuilder::new()
        .mtime(0)
        .write(Vec::new(), ::flate2::Compression::fast());
    let files = package.files.iter().map(|file| {
        (
            format!("{}/{}", stem(package), file.entry.path),
            &*file.bytes,
        )
    });
    rock::tar_with_modes(files, gz, |bytes| {
        let is_executable = ExecutableFormat::of(bytes).is_some();
        if is_executable { 0o755 } else { 0o644 }
    })?
    .finish()
}

#[cfg(test)]
mod tests;
