//! Chooses the files that are placed beside the executable of a plugin in Go.
//!
//! A source may also hold keys and the leftovers of a build. So a file is packed only if the
//! executable or the server's options name it. The others are reported as left out.
//!
//! The options of the plugin server come from [`SERVER_FILE`]. They have its command-line
//! arguments, and may list `files` that must be packed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::spec::{Architecture, SERVER_FILE};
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
    /// Chooses among `others`, the files of a source besides its executables and kctl's own files.
    ///
    /// An [`OtherFile::Excluded`] cannot be packed, and is there only for warnings. It is a hidden
    /// or compiled file, or any file or folder beside an executable that the user has named alone.
    ///
    /// # Errors
    /// `DECLARATION_INVALID`, `ARCHIVE_TOO_LARGE` or `LINK_NOT_ALLOWED` for a listed file.
    pub fn choose(
        others: &BTreeMap<String, OtherFile>,
        executable: &[u8],
        executable_dir: &Path,
        options: &ServerOptions,
    ) -> Result<Self, Fault> {
        let mut data = Self::default();
        for candidate in list_farthest_first(others, executable_dir) {
            if candidate.is_listed(options) {
                data.pack(&candidate)?;
            } else if candidate.is_in_args(options) || candidate.is_in_code(executable) {
                // kctl only guesses that the file is needed, so an error does not fail the packing.
                if data.pack(&candidate).is_err() {
                    data.left_out.insert(candidate.source_path.to_owned());
                }
            } else if candidate.is_worth_a_warning() {
                data.left_out.insert(candidate.source_path.to_owned());
            }
        }
        data.ensure_listed_files_exist(options)?;
        Ok(data)
    }

    fn pack(&mut self, candidate: &Candidate<'_>) -> Result<(), Fault> {
        let bytes = candidate.file.read(candidate.source_path)?;
        self.packed.insert(candidate.relative.to_owned(), bytes);
        Ok(())
    }

    fn ensure_listed_files_exist(&self, options: &ServerOptions) -> Result<(), Fault> {
        match options
            .files
            .iter()
            .find(|entry| !self.packed.keys().any(|file| covers(entry, file)))
        {
            None => Ok(()),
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

/// A file that the program may read, or an excluded folder. The author may have run the program
/// from any directory above the executable. For the executable `auth/bin/auth`, the file
/// `auth/data/rules.json` has the `relative` path `data/rules.json`, one level up.
struct Candidate<'a> {
    source_path: &'a str,
    /// Its path from the nearest directory that also contains the executable.
    relative: &'a str,
    /// How far that directory is above the executable's own.
    levels_up: usize,
    file: &'a OtherFile,
}

/// In this order, a nearer file replaces a farther one with the same relative path.
fn list_farthest_first<'a>(
    files: &'a BTreeMap<String, OtherFile>,
    executable_dir: &Path,
) -> Vec<Candidate<'a>> {
    let mut candidates = Vec::new();
    for (source_path, file) in files {
        for (levels_up, dir) in executable_dir.ancestors().enumerate() {
            if let Ok(relative) = Path::new(source_path).strip_prefix(dir)
                && let Some(relative) = relative.to_str()
            {
                candidates.push(Candidate {
                    source_path,
                    relative,
                    levels_up,
                    file,
                });
                break;
            }
        }
    }
    candidates.sort_by_key(|candidate| Reverse(candidate.levels_up));
    candidates
}

impl Candidate<'_> {
    fn is_listed(&self, options: &ServerOptions) -> bool {
        options
            .files
            .iter()
            .any(|entry| covers(entry, self.relative))
    }

    fn is_in_args(&self, options: &ServerOptions) -> bool {
        options.args().iter().any(|arg| {
            // The path is the whole argument, or follows a flag: `-rules=./data/rules.json`.
            let value = arg
                .rsplit_once('=')
                .map_or(arg.as_str(), |(_, value)| value);
            // The files of an excluded folder are not listed, so the candidate `data/` stands for
            // `data/rules.json` too.
            let is_inside_candidate = covers(self.relative, value.trim_start_matches("./"));
            covers(value, self.relative) || is_inside_candidate
        })
    }

    fn is_in_code(&self, executable: &[u8]) -> bool {
        if mentions(executable, self.relative) {
            return true;
        }
        // Code may join `data` and `rules.json` at run time. So the file name alone counts too, but
        // only within the executable's own directory.
        let is_name_enough = self.levels_up == 0 && !is_build_file(self.relative);
        is_name_enough && mentions(executable, path::file_name(self.relative))
    }

    /// Whether the user should hear that it is left out.
    fn is_worth_a_warning(&self) -> bool {
        match self.file {
            // Such files, hidden ones for example, are left out on purpose. But if the user has
            // named only the executable, the server's options beside it are excluded too, and the
            // user should hear that they have no effect.
            OtherFile::Excluded => self.relative == SERVER_FILE,
            _ => !is_build_file(self.relative),
        }
    }
}

/// Whether the executable contains this path as a string. A word without a dot or slash does not
/// count, because it may occur by chance. Nor does a source file, because Go records their names.
fn mentions(executable: &[u8], file: &str) -> bool {
    file.contains(['.', '/'])
        && !has_ending(file, &SOURCE_ENDINGS)
        && memmem::find(executable, file.as_bytes()).is_some()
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

/// The working directory of an installed executable: its own if that has data files, or else `/`.
pub fn working_dir(executable: &Path) -> &Path {
    // One entry is the executable itself.
    let has_data = |dir: &&Path| fs::read_dir(dir).is_ok_and(|entries| entries.count() > 1);
    executable
        .parent()
        .filter(has_data)
        .unwrap_or(Path::new("/"))
}
