//! Chooses the *data files* of a plugin in Go, which are placed beside its executable.
//!
//! A source may also hold keys and the leftovers of a build. So a file is packed only if the
//! executable or the server's options name it. The others are reported as left out.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::spec::{Architecture, SERVER_FILE};
use memchr::memmem;

use super::ServerOptions;
use super::source::OtherFile;
use crate::error::quote_name;
use crate::path;

const SOURCE_ENDINGS: [&str; 5] = [".go", ".proto", "go.mod", "go.sum", "go.work"];
/// Endings of other files that belong to a repository or a build, in lower case.
const BUILD_FILE_ENDINGS: [&str; 9] = [
    ".md",
    "license",
    "license.txt",
    "makefile",
    "dockerfile",
    "checksums.txt",
    ".sha256",
    ".sig",
    ".minisig",
];

#[derive(Default)]
pub(super) struct DataFiles {
    /// By their paths relative to the executable.
    pub packed: BTreeMap<String, Vec<u8>>,
    /// Their paths in the source.
    pub left_out: BTreeSet<String>,
}

impl DataFiles {
    /// Sorts the `others` files of a source.
    ///
    /// # Errors
    /// `DECLARATION_INVALID`, `ARCHIVE_TOO_LARGE` or `LINK_NOT_ALLOWED` for a declared file.
    pub fn choose(
        others: &BTreeMap<String, OtherFile>,
        executable: &[u8],
        executable_dir: &Path,
        options: &ServerOptions,
    ) -> Result<Self, Fault> {
        let is_in_args = |file: &str| {
            let mut values = options
                .args()
                .iter()
                .filter_map(|arg| arg.rsplit('=').next());
            values.any(|value| covers(value, file) || covers(file, value.trim_start_matches("./")))
        };
        // Any plain word occurs somewhere in an executable, and so do the names of its sources.
        let is_in_code = |text: &str| {
            text.contains(['.', '/'])
                && !has_ending(text, &SOURCE_ENDINGS)
                && memmem::find(executable, text.as_bytes()).is_some()
        };

        // The program may have run in any directory above it. A nearer file replaces a farther one.
        let mut files = Vec::from_iter(others.iter().filter_map(|(source_path, file)| {
            let (distance, relative) =
                executable_dir
                    .ancestors()
                    .enumerate()
                    .find_map(|(distance, dir)| {
                        Some((
                            distance,
                            Path::new(source_path).strip_prefix(dir).ok()?.to_str()?,
                        ))
                    })?;
            Some((distance, relative, source_path, file))
        }));
        files.sort_by_key(|(distance, ..)| Reverse(*distance));

        let mut data = Self::default();
        for (distance, relative, source_path, file) in files {
            let is_declared = options.files.iter().any(|entry| covers(entry, relative));
            let is_build_file = is_build_file(relative);
            let is_named = is_declared
                || is_in_args(relative)
                || is_in_code(relative)
                || (distance == 0 && !is_build_file && is_in_code(path::file_name(relative)));
            match is_named.then(|| file.read(source_path)) {
                Some(Ok(bytes)) => {
                    data.packed.insert(relative.to_owned(), bytes);
                }
                Some(Err(fault)) if is_declared => return Err(fault),
                None if is_build_file => {}
                None if matches!(file, OtherFile::Excluded) && relative != SERVER_FILE => {}
                _ => {
                    data.left_out.insert(source_path.clone());
                }
            }
        }

        match options
            .files
            .iter()
            .find(|entry| !data.packed.keys().any(|file| covers(entry, file)))
        {
            None => Ok(data),
            Some(entry) => {
                let message = format!(
                    "{SERVER_FILE} lists {}, which does not exist",
                    quote_name(entry)
                );
                Err(Fault::new(Code::DECLARATION_INVALID, message)
                    .hint("list files and folders by their paths beside the executable"))
            }
        }
    }
}

/// Whether `entry` names the file, or a folder around it.
fn covers(entry: &str, file: &str) -> bool {
    let entry = entry.trim_start_matches("./");
    !entry.is_empty() && Path::new(file).starts_with(entry)
}

fn has_ending(file: &str, endings: &[&str]) -> bool {
    let name = file.to_ascii_lowercase();
    endings.iter().any(|ending| name.ends_with(ending))
}

fn is_build_file(file: &str) -> bool {
    has_ending(file, &SOURCE_ENDINGS)
        || has_ending(file, &BUILD_FILE_ENDINGS)
        || path::is_archive(file)
        || path::is_in_ignored_dir(file)
        || path::parts(file).any(|part| matches!(part, "testdata" | "vendor"))
}

/// The path of a data file in a release.
pub(super) fn data_path(architecture: Architecture, file: &str) -> String {
    format!("linux-{architecture}/{file}")
}

pub(super) fn is_data_path(path: &str) -> bool {
    Architecture::ALL
        .iter()
        .any(|architecture| path.starts_with(&data_path(*architecture, "")))
}

/// Where a placed executable runs: among its data files, if it has some.
pub fn working_dir(executable: &Path) -> &Path {
    let has_data = |dir: &&Path| fs::read_dir(dir).is_ok_and(|entries| entries.count() > 1);
    executable
        .parent()
        .filter(has_data)
        .unwrap_or(Path::new("/"))
}
