//! Recognizes and edits kctl's two entries at the head of `lua_package_path`.
//!
//! They are `LUA_DIR/gen/N/?.lua;LUA_DIR/gen/N/?/init.lua;`. `LUA_DIR/gen/N` is the link directory,
//! which has a link to the release of each plugin. Each change of plugins gets a new number `N`.
//! The user's entries behind kctl's stay as they are.

use std::ops::Range;
use std::path::{Path, PathBuf};

use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use super::{KongConf, grammar, is_usable_lua_dir, unmanaged};

const KEY: &str = "lua_package_path";

/// Kong's `?.lua` finds `handler` and `schema`, `?/init.lua` finds `migrations`.
const TEMPLATES: [&str; 2] = ["/?.lua", "/?/init.lua"];

/// Recognizes kctl's own entries: directories directly below `<lua_dir>/gen`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManagedLuaPath {
    root: PathBuf,
    former_root: Option<PathBuf>,
}

impl ManagedLuaPath {
    pub fn new(lua_dir: &Path) -> Self {
        Self {
            root: lua_dir.join("gen"),
            former_root: None,
        }
    }

    /// Also recognizes the entries of the agent's previous Lua directory, after that has changed.
    #[must_use]
    pub fn with_former(self, lua_dir: Option<&Path>) -> Self {
        Self {
            former_root: lua_dir.map(|lua_dir| lua_dir.join("gen")),
            ..self
        }
    }

    fn is_link_dir(&self, link_dir: &Path) -> bool {
        link_dir
            .parent()
            .is_some_and(|root| root == self.root || Some(root) == self.former_root.as_deref())
    }

    /// The link directory, when `entry` is one of kctl's.
    fn link_dir_of(&self, entry: &str) -> Option<PathBuf> {
        let entry = entry.trim();
        let directory = TEMPLATES
            .iter()
            .find_map(|template| entry.strip_suffix(template))?;
        let directory = Path::new(directory);
        self.is_link_dir(directory).then(|| directory.to_path_buf())
    }

    /// The link directory of the first of kctl's entries in a Lua path.
    pub fn link_dir_in(&self, lua_path: &str) -> Option<PathBuf> {
        lua_path
            .split(';')
            .find_map(|entry| self.link_dir_of(entry))
    }

    /// A Lua path without kctl's entries.
    pub fn strip_from(&self, lua_path: &str) -> String {
        lua_path
            .split(';')
            .filter(|entry| self.link_dir_of(entry).is_none())
            .collect::<Vec<_>>()
            .join(";")
    }

    /// kctl's two entries for `link_dir`, each with its semicolon.
    ///
    /// # Errors
    /// `LUA_DIR_UNUSABLE`.
    pub fn entries(&self, link_dir: &Path) -> Result<String, Failure> {
        if !self.is_link_dir(link_dir) || !is_usable_lua_dir(link_dir) {
            let message = format!(
                "{} cannot be used in `lua_package_path`; \
                 choose a Lua directory whose path has only letters, digits, `-`, `_`, `.` and \
                 `/`",
                link_dir.display()
            );
            return Err(Failure::new(Code::LUA_DIR_UNUSABLE, message));
        }
        Ok(TEMPLATES
            .iter()
            .map(|template| format!("{}{template};", link_dir.display()))
            .collect())
    }
}

/// Returns the text of the file with entries for `link_dir` in place of kctl's former ones. Without
/// `link_dir`, only removes those.
pub(super) fn edit(
    conf: &KongConf,
    link_dir: Option<&Path>,
    managed_path: &ManagedLuaPath,
) -> Result<Vec<u8>, Failure> {
    match link_dir {
        Some(link_dir) => set_entries(conf, link_dir, managed_path),
        None => Ok(remove_entries(conf, managed_path)),
    }
}

fn set_entries(
    conf: &KongConf,
    link_dir: &Path,
    managed_path: &ManagedLuaPath,
) -> Result<Vec<u8>, Failure> {
    let new_entries = grammar::escape(managed_path.entries(link_dir)?.as_bytes());
    let Some(setting) = conf.entry(KEY) else {
        // A new line replaces Kong's default path, so it must repeat that.
        let default_path = conf.style.lua_path.as_bytes();
        return Ok(conf.with_line(KEY, &[&new_entries, default_path].concat()));
    };
    // kctl cannot edit a value that the text does not show, such as a reference to a vault.
    if !conf.is_plain_text(KEY) {
        return Err(unmanaged(KEY));
    }

    // Positions count as if the lines that continue with `\` were joined into one.
    let line = setting.line.joined(&conf.text);
    let value_start = setting.value_range.start;
    let old_ranges = find_managed_ranges(&line, setting.value_range.clone(), managed_path);
    if let [only_range] = old_ranges.as_slice()
        && only_range.start == value_start
        && line[only_range.clone()] == new_entries
    {
        // The path already begins with these entries, and has no others of kctl's.
        return Ok(conf.text.clone());
    }

    // Delete the old entries, and insert the new ones at the start of the value. Each edit is a
    // range of the file with the bytes that replace it.
    let mut edits = conf.deletions(setting, old_ranges);
    let insert_at = setting.line.file_position(value_start);
    edits.push((insert_at..insert_at, new_entries));
    Ok(conf.spliced(edits))
}

fn remove_entries(conf: &KongConf, managed_path: &ManagedLuaPath) -> Vec<u8> {
    let Some(setting) = conf.entry(KEY) else {
        return conf.text.clone();
    };
    if !conf.is_plain_text(KEY) {
        return conf.text.clone();
    }
    let line = setting.line.joined(&conf.text);
    let old_ranges = find_managed_ranges(&line, setting.value_range.clone(), managed_path);
    if old_ranges.is_empty() {
        return conf.text.clone();
    }

    // kctl marks the lines that it adds. Delete such a line if only Kong's default would remain.
    let remaining_path = managed_path.strip_from(&String::from_utf8_lossy(&setting.value));
    if conf.is_marked(setting) && remaining_path == conf.style.lua_path {
        return conf.without_lines([setting]);
    }
    conf.spliced(conf.deletions(setting, old_ranges))
}

/// Finds kctl's entries in the part `value` of `line`. Returns their ranges in that line, each with
/// one semicolon. Adjacent ranges are merged.
fn find_managed_ranges(
    line: &[u8],
    value: Range<usize>,
    managed_path: &ManagedLuaPath,
) -> Vec<Range<usize>> {
    let mut ranges: Vec<Range<usize>> = Vec::new();
    let mut start = value.start;
    for entry in line[value.clone()].split(|byte| *byte == b';') {
        let end = start + entry.len();
        let entry = grammar::unescape(entry);
        if managed_path
            .link_dir_of(&String::from_utf8_lossy(&entry))
            .is_some()
        {
            let range = with_one_semicolon(start..end, &value);
            match ranges.last_mut() {
                Some(last) if last.end >= range.start => last.end = range.end,
                _ => ranges.push(range),
            }
        }
        start = end + 1;
    }
    ranges
}

/// Extends the range of `entry` by the semicolon after it, or by the one before it if the entry is
/// the last in `path`.
fn with_one_semicolon(entry: Range<usize>, path: &Range<usize>) -> Range<usize> {
    if entry.end < path.end {
        entry.start..entry.end + 1
    } else if entry.start > path.start {
        entry.start - 1..entry.end
    } else {
        entry
    }
}
