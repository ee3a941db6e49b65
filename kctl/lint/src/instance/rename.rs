//! Renames a plugin for `--as`: moves its modules from `kong.plugins.OLD` to `kong.plugins.NEW`,
//! and changes the strings that refer to them. The renamed copy is an *instance*, which can run
//! beside the original.
//!
//! 1. Reject a plugin that computes its module names in a way that kctl cannot follow.
//! 2. Collect the edits: `kong.plugins.OLD` in strings, and constants that are the old name.
//! 3. Decide which libraries move. A library is a module outside the plugin's directory. It stays
//!    shared between instances, unless it refers to the plugin; then the instance gets a copy,
//!    whose name begins with `kong.plugins.NEW._modules.`.
//! 4. Apply the edits, and read the result again to check that every `require` is as expected.
//!
//! [`super::reader`] supplies the argument of each `require` as a list of [`Piece`]s. For
//! `"kong.plugins.acl." .. name`, that is a literal and an unknown piece. kctl knows only the
//! literals at the beginning of a name. A `file` is an index into the package's files.

mod checks;
mod libraries;

use std::collections::{BTreeMap, BTreeSet};

use kctl_package::lua::SyntaxKind;
use kctl_package::{LoadedPackage, Package};
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;

use super::chunk::{Chunk, Place};
use super::expression::{Piece, split_literal_prefix};
use super::reader::{Argument, Names, read};
use super::{InstanceEdits, edit_module, rebuild, wrap};

/// The start of the name of every module of a plugin.
const ROOT: &str = "kong.plugins.";

/// Each file with its path, such as `kong/plugins/x/handler.lua`, and its content.
type Files = Vec<(String, Vec<u8>)>;
type Edits = BTreeMap<Place, Edit>;

/// Replaces bytes at a [`Place`] in a source file.
struct Edit {
    bytes_to_delete: usize,
    new_text: String,
}

pub(super) fn rename(mut loaded: LoadedPackage, new: &PluginName) -> Result<LoadedPackage, Fault> {
    // An earlier `--as` or `--priority` has wrapped the handler in code that records its changes.
    // Rename the plain sources, and wrap the handler again at the end.
    let earlier_changes = InstanceEdits::of(&loaded.package);
    let package = remove_wrappers(&loaded.package)?;
    let files: Files = package
        .installed_files()
        .map(|(path, bytes)| (path, bytes.to_vec()))
        .collect();
    let chunks: Vec<Chunk<'_>> = files.iter().map(Chunk::new).collect();
    let old = package.plugin.as_str();
    let renamer = Renamer {
        old,
        new: new.as_str(),
        plugin_file_count: package.files.len(),
        names: read(&chunks),
        chunks: &chunks,
        origins: &loaded.origins,
    };

    let renamed = renamer.check_and_rename()?;
    update_origins(&mut loaded.origins, &files, &renamed);

    let changes = record_rename(earlier_changes, old, new);
    let package = rebuild(&package, new, renamed)?;
    let package = edit_module(&package, "handler", |source| {
        wrap::wrap_handler(source, &changes)
    })?;
    Ok(LoadedPackage { package, ..loaded })
}

/// Keeps track of the user's path for each file, so that messages can name it. `renamed` has the
/// order of `files`.
fn update_origins(origins: &mut [(String, String)], files: &Files, renamed: &Files) {
    for (path_in_package, _users_path) in origins {
        if let Some(file) = files.iter().position(|(path, _)| path == path_in_package) {
            let (new_path, _) = &renamed[file];
            path_in_package.clone_from(new_path);
        }
    }
}

/// The handler records which plugin this is a copy of. After several renames, that is still the
/// first name. A plugin that gets its first name back records nothing.
fn record_rename(earlier: InstanceEdits, old: &str, new: &PluginName) -> InstanceEdits {
    let first_name = earlier.original.unwrap_or_else(|| old.to_owned());
    InstanceEdits {
        original: (first_name != new.as_str()).then_some(first_name),
        priority: earlier.priority,
    }
}

/// The package without the code that an earlier `--as` or `--priority` added.
fn remove_wrappers(package: &Package) -> Result<Package, Fault> {
    let package = edit_module(package, "handler", |source| {
        let (as_written, _changes) = wrap::unwrap_handler(source);
        as_written
    })?;
    edit_module(&package, "schema", wrap::unwrap_schema)
}

struct Renamer<'a> {
    old: &'a str,
    new: &'a str,
    /// How many of the files are the plugin's own; the libraries follow.
    plugin_file_count: usize,
    /// The path, source and program of each file.
    chunks: &'a [Chunk<'a>],
    /// For each file, the expressions that may contain the plugin's name.
    names: Vec<Names<'a>>,
    /// Each file's path in the package, and its path in the user's sources.
    origins: &'a [(String, String)],
}

impl<'a> Renamer<'a> {
    fn check_and_rename(&self) -> Result<Files, Fault> {
        self.ensure_names_can_be_followed()?;
        self.ensure_own_files_can_move()?;

        // First try to rename constants such as `PLUGIN_NAME` too.
        if let Ok(files) = self.rename_files(self.plan_constant_edits()) {
            return Ok(files);
        }
        // That fails if such a constant also names a shared dictionary, for example. Then rename
        // only the modules.
        let no_constant_edits = Edits::new();
        self.rename_files(no_constant_edits)
    }

    /// All arguments of `require`, each with the number of its file.
    fn required_modules(&self) -> impl Iterator<Item = (usize, &Argument<'a>)> {
        self.names
            .iter()
            .enumerate()
            .flat_map(|(file, names)| names.modules.iter().map(move |m| (file, m)))
    }

    fn is_library(&self, file: usize) -> bool {
        file >= self.plugin_file_count
    }

    /// Whether the module is `kong.plugins.OLD` or below it.
    fn is_plugin_module(&self, module: &str) -> bool {
        module.len() > ROOT.len() && self.is_mention_at(module.as_bytes(), ROOT.len())
    }

    /// Where a text has the old name, in `kong.plugins.NAME` or `kong/plugins/NAME`.
    fn find_mentions<'t>(&'t self, text: &'t [u8]) -> impl Iterator<Item = usize> + 't {
        (ROOT.len()..text.len()).filter(move |offset| self.is_mention_at(text, *offset))
    }

    /// Whether the old name is at `offset`, after [`ROOT`], and not as a part of a longer name.
    /// `offset` must be at least the length of `ROOT`.
    fn is_mention_at(&self, text: &[u8], offset: usize) -> bool {
        let (before, from_root) = text.split_at(offset - ROOT.len());
        let (root, from_name) = from_root.split_at(ROOT.len());
        let dotted_root = root
            .iter()
            .map(|&byte| if byte == b'/' { b'.' } else { byte });
        if !dotted_root.eq(ROOT.bytes()) {
            return false;
        }
        let Some(after) = from_name.strip_prefix(self.old.as_bytes()) else {
            return false;
        };
        let is_name_byte = |byte: &u8| byte.is_ascii_alphanumeric() || b"_-".contains(byte);
        let is_inside_longer_name =
            before.last().is_some_and(is_name_byte) || after.first().is_some_and(is_name_byte);
        !is_inside_longer_name
    }

    /// The edit that replaces the old name with the new one.
    fn name_replacement(&self) -> Edit {
        Edit {
            bytes_to_delete: self.old.len(),
            new_text: self.new.to_owned(),
        }
    }

    /// Returns an edit for each constant in the plugin's files whose value is the old name, such as
    /// `PLUGIN_NAME = "acl"`.
    fn plan_constant_edits(&self) -> Edits {
        let mut edits = Edits::new();
        for names_in_file in self.names.iter().take(self.plugin_file_count) {
            for value in &names_in_file.name_constants {
                // A file of the plugin may import the value from a library. `place` is then in
                // that library, whose constants stay as they are.
                if let [Piece::Literal(text, Some(place))] = &value[..]
                    && *text == self.old
                    && !self.is_library(place.file)
                {
                    edits.insert(*place, self.name_replacement());
                }
            }
        }
        edits
    }

    /// Returns an edit for each `kong.plugins.OLD` in a string, and for each literal that supplies
    /// OLD to a computed name such as `"kong.plugins." .. NAME`.
    fn plan_module_name_edits(&self) -> Edits {
        let mut edits = Edits::new();
        for (file, chunk) in self.chunks.iter().enumerate() {
            let strings = chunk
                .program
                .nodes
                .iter()
                .filter(|node| matches!(node.kind, SyntaxKind::Text(_)));
            for string in strings {
                for offset in self.find_mentions(&chunk.source[string.bytes.clone()]) {
                    let byte = string.bytes.start + offset;
                    edits.insert(Place { file, byte }, self.name_replacement());
                }
            }
        }

        for (_, module) in self.required_modules() {
            let (prefix, _) = split_literal_prefix(&module.value);
            if self.is_plugin_module(&prefix)
                && let Some(place) = self.find_old_name(&module.value)
            {
                edits.insert(place, self.name_replacement());
            }
        }
        edits
    }

    /// Finds the literal that supplies OLD in a computed `kong.plugins.OLD…`.
    fn find_old_name(&self, pieces: &[Piece<'_>]) -> Option<Place> {
        // OLD begins after `kong.plugins.`, which may span several literals. `offset` counts from
        // the start of the current one.
        let mut offset = ROOT.len();
        for piece in pieces {
            let Piece::Literal(text, place) = piece else {
                return None;
            };
            if offset >= text.len() {
                offset -= text.len();
                continue;
            }
            if !text.as_bytes()[offset..].starts_with(self.old.as_bytes()) {
                return None;
            }
            return place.map(|place| Place {
                byte: place.byte + offset,
                ..place
            });
        }
        None
    }

    /// Renames the modules and applies `edits`. Returns the files of the instance in their original
    /// order.
    fn rename_files(&self, mut edits: Edits) -> Result<Files, Fault> {
        edits.extend(self.plan_module_name_edits());
        let moved = self.find_libraries_to_move(&edits);
        self.ensure_no_computed_name_reaches(&moved)?;
        for (file, module) in self.required_modules() {
            if self.is_moved(module, &moved) {
                let (place, edit) = self.prepend_library_prefix(file, module);
                edits.insert(place, edit);
            }
        }

        let mut files = Files::new();
        for (file, chunk) in self.chunks.iter().enumerate() {
            let source = apply_edits(chunk.source, file, &edits);
            files.push((self.new_path(file, &moved), source));
        }
        self.verify_edits(&files, &moved)?;
        Ok(files)
    }

    fn new_path(&self, file: usize, moved: &BTreeSet<usize>) -> String {
        let path = self.chunks[file].path;
        match path.strip_prefix(&format!("kong/plugins/{}/", self.old)) {
            Some(rest) => format!("kong/plugins/{}/{rest}", self.new),
            None if moved.contains(&file) => self.library_prefix().replace('.', "/") + path,
            None => path.to_owned(),
        }
    }
}

/// Returns `source` with those of the `edits` that are in this file.
fn apply_edits(source: &[u8], file: usize, edits: &Edits) -> Vec<u8> {
    let mut result = Vec::new();
    let mut copied_up_to = 0;
    let start = Place { file, byte: 0 };
    let end = Place {
        file: file + 1,
        byte: 0,
    };
    for (place, edit) in edits.range(start..end) {
        // `min` keeps the range valid if this edit begins inside the bytes that the last one
        // deleted.
        result.extend(&source[copied_up_to.min(place.byte)..place.byte]);
        result.extend(edit.new_text.as_bytes());
        copied_up_to = place.byte + edit.bytes_to_delete;
    }
    [&result, &source[copied_up_to..]].concat()
}
