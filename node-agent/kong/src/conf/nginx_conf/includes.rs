//! Reads nginx's whole configuration: its main file, with every `include` in its place.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use kctl_host::guarded;

use super::{Directive, parse};
use crate::conf::rendered::MAIN;

/// Depth to which includes are followed.
pub const MAX_DEPTH: usize = 8;
/// Most files that are read. Files that include each other multiply at each depth.
const MAX_FILES: usize = 1_000;
/// Most bytes of one file, and of all files. Only generated tables, as for `geo`, are larger.
const MAX_FILE_BYTES: u64 = 1 << 20;
const MAX_TOTAL_BYTES: u64 = 8 << 20;

/// The directives of the Kong in `prefix`, in nginx's order. An unreadable file adds none. Each
/// span refers to the directive's own file.
pub fn read_all(prefix: &Path) -> Vec<Directive> {
    read_with(prefix, "")
}

/// As [`read_all`], as if the main file ended with `appendix`.
pub fn read_with(prefix: &Path, appendix: &str) -> Vec<Directive> {
    let mut reader = Reader {
        prefix,
        directives: Vec::new(),
        open_files: Vec::new(),
        files_left: MAX_FILES,
        bytes_left: MAX_TOTAL_BYTES,
    };
    let no_enclosing_blocks = &[];
    let depth = 0;
    reader.add_file(&prefix.join(MAIN), no_enclosing_blocks, depth);
    reader.add_text(appendix, no_enclosing_blocks, depth);
    reader.directives
}

struct Reader<'a> {
    prefix: &'a Path,
    directives: Vec<Directive>,
    /// The current file and the files that include it. To include one again would be a cycle.
    open_files: Vec<PathBuf>,
    files_left: usize,
    bytes_left: u64,
}

impl Reader<'_> {
    fn add_file(&mut self, path: &Path, enclosing_blocks: &[String], depth: usize) {
        if self.open_files.iter().any(|open| open == path) {
            return;
        }
        let text = self.read(path).unwrap_or_default();
        self.open_files.push(path.to_owned());
        self.add_text(&text, enclosing_blocks, depth);
        self.open_files.pop();
    }

    fn add_text(&mut self, text: &str, enclosing_blocks: &[String], depth: usize) {
        for mut directive in parse(text) {
            // An included directive is also inside the blocks around its `include`.
            directive
                .context
                .splice(..0, enclosing_blocks.iter().cloned());
            if directive.name != "include" {
                self.directives.push(directive);
            } else if depth < MAX_DEPTH && self.files_left > 0 {
                // A relative path begins at the main file, wherever the `include` stands.
                for file in expand_glob(&self.prefix.join(directive.first())) {
                    self.add_file(&file, &directive.context, depth + 1);
                }
            }
        }
    }

    /// Reads as much of the file as the limits on bytes allow. `None` if it is unreadable, or if
    /// too many files were read already.
    fn read(&mut self, path: &Path) -> Option<String> {
        if self.files_left == 0 {
            return None;
        }
        self.files_left -= 1;
        let file = guarded::open(path).ok()?;
        let mut bytes = Vec::new();
        file.take(self.bytes_left.min(MAX_FILE_BYTES))
            .read_to_end(&mut bytes)
            .ok()?;
        self.bytes_left -= bytes.len() as u64;
        Some(String::from_utf8_lossy_owned(bytes))
    }
}

/// The files that a path with `*`, `?` and `[…]` in it names, in order.
pub fn expand_glob(pattern: &Path) -> Vec<PathBuf> {
    // The paths that match the parts of the pattern so far.
    let mut paths = vec![PathBuf::new()];
    for part in pattern {
        let mask = part.as_encoded_bytes();
        if !mask.iter().any(|byte| b"*?[".contains(byte)) {
            paths.iter_mut().for_each(|path| path.push(part));
            continue;
        }
        paths = paths
            .iter()
            .flat_map(|directory| list_matching_entries(directory, mask))
            .collect();
    }
    paths.retain(|path| path.is_file());
    paths.sort();
    paths
}

/// The entries of `directory` that match `mask`. As in a shell, a wildcard matches no hidden file.
fn list_matching_entries(directory: &Path, mask: &[u8]) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(directory) else {
        return Vec::new();
    };
    let is_match = |name: &[u8]| !name.starts_with(b".") && matches_glob(mask, name);
    entries
        .filter_map(Result::ok)
        .filter(|entry| is_match(entry.file_name().as_encoded_bytes()))
        .map(|entry| entry.path())
        .collect()
}

fn matches_glob(mut mask: &[u8], mut name: &[u8]) -> bool {
    // Mask and name after the last `*`. To go back to earlier ones too would take exponential time.
    let mut last_star = None;
    while let Some((&byte, rest_of_name)) = name.split_first() {
        if let Some(after_star) = mask.strip_prefix(b"*") {
            mask = after_star;
            last_star = Some((mask, name));
        } else if let Some(rest_of_mask) = match_byte(mask, byte) {
            mask = rest_of_mask;
            name = rest_of_name;
        } else if let Some((after_star, unmatched)) = last_star {
            // The star takes one more byte.
            mask = after_star;
            name = &unmatched[1..];
            last_star = Some((mask, name));
        } else {
            return false;
        }
    }
    mask.iter().all(|byte| *byte == b'*')
}

/// If the first item of `mask` matches `byte`, returns the mask after that item.
fn match_byte(mask: &[u8], byte: u8) -> Option<&[u8]> {
    let (&first, rest) = mask.split_first()?;
    if first == b'['
        && let Some(end) = memchr::memchr(b']', rest)
    {
        let is_match = match &rest[..end] {
            [b'!' | b'^', class @ ..] => !is_in_class(class, byte),
            class => is_in_class(class, byte),
        };
        return is_match.then_some(&rest[end + 1..]);
    }
    (first == byte || first == b'?').then_some(rest)
}

/// Whether a class such as `a-z_` contains `byte`.
fn is_in_class(mut class: &[u8], byte: u8) -> bool {
    loop {
        let (members, rest) = match class {
            [first, b'-', last, rest @ ..] => (*first..=*last, rest),
            [member, rest @ ..] => (*member..=*member, rest),
            [] => return false,
        };
        if members.contains(&byte) {
            return true;
        }
        class = rest;
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_may_have_many_stars_and_a_long_class() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("a".repeat(100) + "b");
        fs::write(&file, "").unwrap();
        let expand = |mask: String| expand_glob(&directory.path().join(mask));

        assert!(expand("*a".repeat(30) + "c").is_empty());
        assert_eq!(expand("*a".repeat(30) + "b*").len(), 1);
        assert_eq!(expand(format!("[{}a-c]*", "x".repeat(1 << 20))), [file]);
    }

    #[test]
    fn a_file_may_be_included_twice_but_not_within_itself() {
        let prefix = tempfile::tempdir().unwrap();
        fs::write(prefix.path().join(MAIN), "include a; include a;").unwrap();
        fs::write(prefix.path().join("a"), "gzip on; include *;").unwrap();
        assert_eq!(read_all(prefix.path()).len(), 2);
    }
}
