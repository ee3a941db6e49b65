//! The files in which two releases differ.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::Serialize;
use similar::TextDiff;

use crate::package::{Package, PackagedFile};

/// After this time for one file, its diff is still correct but no longer the shortest.
const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum FileChangeKind {
    Added,
    Removed,
    Changed,
}

impl FileChangeKind {
    /// `None` if both are equal.
    pub fn between<T: PartialEq>(old: Option<T>, new: Option<T>) -> Option<Self> {
        match (&old, &new) {
            _ if old == new => None,
            (None, _) => Some(Self::Added),
            (_, None) => Some(Self::Removed),
            _ => Some(Self::Changed),
        }
    }

    pub fn sign(self) -> char {
        match self {
            Self::Added => '+',
            Self::Removed => '-',
            Self::Changed => '~',
        }
    }
}

#[derive(Debug, Serialize)]
pub struct FileChange {
    /// As it is installed, such as `kong/plugins/x/handler.lua`.
    pub path: String,
    pub change: FileChangeKind,
    /// In the unified format.
    pub diff: String,
}

impl FileChange {
    /// The file's line in a summary, such as `  + resty/jwt.lua`.
    pub fn line(&self) -> String {
        format!("  {} {}\n", self.change.sign(), self.path)
    }
}

/// The files that were added, removed or changed from `old` to `new`, sorted by path.
pub fn changes(old: &Package, new: &Package) -> Vec<FileChange> {
    let old = files_by_path(old);
    let new = files_by_path(new);
    let paths: BTreeSet<&String> = old.keys().chain(new.keys()).collect();

    let mut changes = Vec::new();
    for path in paths {
        let old = old.get(path).copied();
        let new = new.get(path).copied();
        if let Some(change) = FileChangeKind::between(
            old.map(|file| file.entry.sha256),
            new.map(|file| file.entry.sha256),
        ) {
            changes.push(FileChange {
                path: path.clone(),
                change,
                diff: unified_diff(path, old, new),
            });
        }
    }
    changes
}

fn files_by_path(package: &Package) -> BTreeMap<String, &PackagedFile> {
    // `installed_files` has the same order: the plugin's files, then the extra modules.
    package
        .installed_files()
        .map(|(path, _)| path)
        .zip(package.files.iter().chain(&package.extras))
        .collect()
}

fn unified_diff(path: &str, old: Option<&PackagedFile>, new: Option<&PackagedFile>) -> String {
    let name = |side: &str, file: Option<_>| {
        file.map_or("/dev/null".to_owned(), |_| format!("{side}/{path}"))
    };
    let from = name("a", old);
    let to = name("b", new);
    let (Some(old), Some(new)) = (as_text(old), as_text(new)) else {
        return format!("Binary files {from} and {to} differ\n");
    };
    TextDiff::configure()
        .timeout(TIMEOUT)
        .diff_lines(old, new)
        .unified_diff()
        .header(&from, &to)
        .to_string()
}

/// A missing file is an empty text. `None` for a binary file, and for an executable whose
/// content was not loaded (see [`Package::outline`]).
fn as_text(file: Option<&PackagedFile>) -> Option<&str> {
    let Some(PackagedFile { entry, bytes }) = file else {
        return Some("");
    };
    let is_loaded = bytes.len() as u64 == entry.size;
    std::str::from_utf8(bytes)
        .ok()
        .filter(|text| is_loaded && !text.contains('\0'))
}
