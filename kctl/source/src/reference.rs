//! Tells whether a word of the command line is a path, a URL or the name of a rock.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_rocks::{Requirement, RockVersion, is_full_name};
use reqwest::Url;

use crate::download;

/// A word with one of these endings is a path, even if there is no such file.
const FILE_ENDINGS: [&str; 12] = [
    ".rock",
    ".rockspec",
    ".tar",
    ".gz",
    ".tgz",
    ".zip",
    ".bz2",
    ".xz",
    ".zst",
    ".7z",
    ".minisig",
    ".lock",
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SourceReference {
    Path(PathBuf),
    Url(Url),
    Rock(Requirement),
}

impl SourceReference {
    /// Reads one word. A path is relative to `directory`.
    ///
    /// # Errors
    /// `VERSION_INVALID`.
    pub fn parse(word: &Path, directory: &Path) -> Result<Self, Fault> {
        // A word that is not UTF-8 is neither a URL nor a rock, so it ends up as a path.
        let text = word.to_str().unwrap_or_default();
        let path = directory.join(word);
        if let Some(url) = download::parse_url(text) {
            return Ok(Self::Url(url));
        }
        let has_ending = FILE_ENDINGS
            .iter()
            .any(|ending| text.to_lowercase().ends_with(ending));
        let may_exist = match path.symlink_metadata() {
            Ok(_) => true,
            // A path may exist below a directory that the user cannot enter.
            Err(error) => error.kind() == ErrorKind::PermissionDenied && text.contains('/'),
        };
        if has_ending || may_exist {
            return Ok(Self::Path(path));
        }
        match Self::rock(text)? {
            Some(rock) => Ok(Self::Rock(rock)),
            None => Ok(Self::Path(path)),
        }
    }

    /// Reads the words of a command, in which a version may follow a name. `parse_word` reads any
    /// other word.
    ///
    /// # Errors
    /// Those of `parse_word`; `SOURCE_UNREADABLE` for a version after anything but a name.
    pub fn parse_all<'a>(
        words: impl IntoIterator<Item = &'a Path>,
        mut parse_word: impl FnMut(&Path) -> Result<Self, Fault>,
    ) -> Result<Vec<Self>, Fault> {
        let mut references = Vec::new();
        for word in words {
            match (references.last_mut(), word.to_str().and_then(parse_version)) {
                // `NAME VERSION`: the word completes the previous rock, which has no version yet.
                (Some(Self::Rock(rock)), Some(version)) if rock.is_any() => {
                    *rock = Requirement::exactly(&rock.full_name(), version);
                }
                // Anywhere else a version is a mistake, unless a file has that name.
                (Some(previous), Some(version)) if !word.exists() => {
                    return Err(misplaced_version_error(previous, &version));
                }
                _ => references.push(parse_word(word)?),
            }
        }
        Ok(references)
    }

    /// Reads `[USER/]NAME[@VERSION]`; `None` for any other text.
    ///
    /// # Errors
    /// `VERSION_INVALID`.
    pub fn rock(text: &str) -> Result<Option<Requirement>, Fault> {
        let Some((name, version)) = text.split_once('@') else {
            return Ok(is_full_name(text).then(|| Requirement::any(text)));
        };
        // `x@1/y` is a path.
        if !is_full_name(name) || version.contains('/') {
            return Ok(None);
        }
        let parsed = RockVersion::parse(version).ok_or_else(|| {
            Fault::new(
                Code::VERSION_INVALID,
                format!("{version:?} is not the version of a rock, such as 1.5.0 or 1.5.0-1"),
            )
            .hint(format!("kctl plugin versions {name}"))
        })?;
        Ok(Some(Requirement::exactly(name, parsed)))
    }
}

/// The word as a version, unless it looks like a name such as `30log` or like a file.
fn parse_version(word: &str) -> Option<RockVersion> {
    let first = word.split(['.', '-']).next()?;
    let number = first.trim_prefix('v');
    let is_number = !number.is_empty() && number.bytes().all(|b| b.is_ascii_digit());
    // LuaRocks names development versions like `scm` or `dev-1`.
    let is_branch = matches!(
        word.trim_end_matches(|c: char| c.is_ascii_digit() || c == '-'),
        "scm" | "dev" | "cvs"
    );
    let is_file = FILE_ENDINGS.iter().any(|ending| word.ends_with(ending));
    if (is_number || is_branch) && !is_file {
        RockVersion::parse(word)
    } else {
        None
    }
}

fn misplaced_version_error(previous: &SourceReference, version: &RockVersion) -> Fault {
    let message = format!("{version} is no file, and a version can only follow the name of a rock");
    let hint = match previous {
        SourceReference::Path(path) if path.to_str().is_some_and(is_full_name) && path.exists() => {
            format!(
                "{0} exists here, so kctl took it as a path; for the rock write {0}@{version}",
                path.display()
            )
        }
        _ => "to give a plugin another version, use --as-version".into(),
    };
    Fault::new(Code::SOURCE_UNREADABLE, message).hint(hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plain_name_that_is_no_file_becomes_a_download() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(directory.path().join("here/too")).unwrap();
        let parse = |line: &str| {
            let all = SourceReference::parse_all(line.split(' ').map(Path::new), |word| {
                SourceReference::parse(word, directory.path())
            });
            let describe = |reference: &SourceReference| match reference {
                SourceReference::Path(_) => "path".to_owned(),
                SourceReference::Url(_) => "url".to_owned(),
                SourceReference::Rock(rock) => rock.to_string(),
            };
            all.map_or_else(
                |fault| fault.code.to_string(),
                |all| all.iter().map(describe).collect::<Vec<_>>().join("; "),
            )
        };

        for (line, expected) in [
            ("Kong-Plugin-X", "kong-plugin-x"),
            (
                "x 1.5.0 y@2-1 30log z scm",
                "x == 1.5.0; y == 2-1; 30log; z == scm",
            ),
            ("here here@1.0 https://a.lan/x", "path; here == 1.0; url"),
            (
                "./x x/ a/b/c x.rock X.TAR.GZ x.rockspec .x ~x",
                "path; path; path; path; path; path; path; path",
            ),
            (
                "Al/X al/y@1 al/z 2 here/x",
                "al/x; al/y == 1; al/z == 2; here/x",
            ),
            (
                "here/too ../x /x al/x.rock al/x/ x@1/y",
                "path; path; path; path; path; path",
            ),
            ("x 1.0.zip", "x; path"),
            ("x@^1.2", "VERSION_INVALID"),
            ("x@", "VERSION_INVALID"),
            ("here 1.5.0", "SOURCE_UNREADABLE"),
            ("x@1 2", "SOURCE_UNREADABLE"),
        ] {
            assert_eq!(parse(line), expected, "{line}");
        }
    }
}
