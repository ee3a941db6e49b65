//! Renames a plugin for `--as`: moves its modules from `kong.plugins.OLD` to `kong.plugins.NEW`,
//! and changes the strings that refer to them. The renamed copy is an *instance*, which can run
//! beside the original.
//!
//! 1. Reject a plugin that computes its module names in a way that kctl cannot follow.
//! 2. Collect the edits: `kong.plugins.OLD` in strings, and constants that are the old name.
//! 3. Decide which libraries move. A library is a module outside the plugin's directory. It stays
//!    shared between instances, unless it refers to the plugin; then the instance gets a copy.
//! 4. Apply the edits, and read the result again to check that every `require` is as expected.
//!
//! [`super::reader`] supplies the argument of each `require` as a list of [`Piece`]s. For
//! `"kong.plugins.acl." .. name`, that is a literal and an unknown piece. The literals before the
//! first other piece are the name's *known prefix*. A `file` is an index into the package's files.

use std::collections::{BTreeMap, BTreeSet};

use kctl_package::lua::{Kind, NodeId, Scan};
use kctl_package::{DECLARATION_FILE, LoadedPackage, Package};
use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;

use super::chunk::{Chunk, Place, file_of};
use super::expression::{Piece, split_known_prefix};
use super::reader::{Argument, Names, read};
use super::{Changes, edit_module, rebuild, unsupported, wrap};

/// The start of the name of every module of a plugin.
const ROOT: &str = "kong.plugins.";
/// The directory in the instance for modules that lay beside the plugin.
const MOVED_LIBRARIES_DIR: &str = "_modules";
const CANNOT_FOLLOW_HINT: &str = "write the module's name as a string that begins with \
    kong.plugins.NAME, or derive it from `...`";

/// (path relative to a Lua root, content)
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
    let earlier_changes = Changes::of(&loaded.package);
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

    renamer.ensure_names_can_be_followed()?;
    renamer.ensure_own_files_can_move()?;
    // First try to rename constants such as `PLUGIN_NAME` too. That fails if such a constant also
    // names a shared dictionary, for example. Then rename only the modules.
    let no_constant_edits = Edits::new();
    let renamed = renamer
        .apply(renamer.plan_constant_edits())
        .or_else(|_| renamer.apply(no_constant_edits))?;

    // Keep track of the user's path for each file, so that messages can name it.
    for (path_in_package, _) in &mut loaded.origins {
        if let Some(file) = files.iter().position(|(path, _)| path == path_in_package) {
            path_in_package.clone_from(&renamed[file].0);
        }
    }

    // The handler records which plugin this is a copy of. After several renames, that is still the
    // first name. A plugin that gets its first name back records nothing.
    let first_name = earlier_changes.original.unwrap_or_else(|| old.to_owned());
    let original = (first_name != new.as_str()).then_some(first_name);
    let changes = Changes {
        original,
        ..earlier_changes
    };
    let package = rebuild(&package, new, renamed)?;
    let package = edit_module(&package, "handler", |source| {
        wrap::wrap_handler(source, &changes)
    })?;
    Ok(LoadedPackage { package, ..loaded })
}

/// The package without the code that an earlier `--as` or `--priority` added.
fn remove_wrappers(package: &Package) -> Result<Package, Fault> {
    let package = edit_module(package, "handler", |source| wrap::unwrap_handler(source).0)?;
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
    fn is_mention_at(&self, text: &[u8], offset: usize) -> bool {
        let is_name_byte = |index: usize| {
            text.get(index)
                .is_some_and(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(byte))
        };
        let start = offset - ROOT.len();
        let dotted_root = text[start..offset]
            .iter()
            .map(|&byte| if byte == b'/' { b'.' } else { byte });
        let is_inside_longer_name =
            is_name_byte(offset + self.old.len()) || start.checked_sub(1).is_some_and(is_name_byte);
        dotted_root.eq(ROOT.bytes())
            && text[offset..].starts_with(self.old.as_bytes())
            && !is_inside_longer_name
    }

    /// The file as the user knows it, with the line of an expression.
    fn describe_position(&self, file: usize, node: Option<NodeId>) -> String {
        let chunk = &self.chunks[file];
        let path = self
            .origins
            .iter()
            .find(|(to, _)| to == chunk.path)
            .map_or(chunk.path, |(_, from)| from);
        node.map_or(path.to_owned(), |node| {
            format!("{path}:{}", chunk.first_line(node))
        })
    }

    fn cannot_follow_error(&self, file: usize, module: &Argument<'_>) -> Fault {
        let position = self.describe_position(file, Some(module.node));
        unsupported(
            format!("{position} requires a module by a name that kctl cannot follow"),
            CANNOT_FOLLOW_HINT,
        )
    }

    /// Fails if a `require` computes a name that may be a module of the plugin, but kctl cannot
    /// find the string that it would have to edit.
    fn ensure_names_can_be_followed(&self) -> Result<(), Fault> {
        for (file, module) in self.required_modules() {
            let (prefix, Some(next)) = split_known_prefix(&module.value) else {
                continue;
            };
            // The known prefix ends too early to tell, as in `"kong.plugins." .. name`.
            let may_be_plugin_module = format!("{ROOT}{}", self.old).starts_with(&prefix)
                && !self.is_plugin_module(&prefix);
            // A library's `require(name)` gets the whole name from its caller, and kctl edits the
            // string in the caller.
            let is_named_by_caller = self.is_library(file) && prefix.is_empty();
            // Lua passes a module its own name as `...`. A name that is derived from it changes by
            // itself when the file moves.
            let follows_file = *next == Piece::FromModuleName;
            if may_be_plugin_module && !is_named_by_caller && !follows_file {
                return Err(self.cannot_follow_error(file, module));
            }
        }
        Ok(())
    }

    /// Rejects a plugin whose name also decides a shared dictionary, or is in a file that kctl
    /// cannot edit.
    fn ensure_own_files_can_move(&self) -> Result<(), Fault> {
        for (file, chunk) in self.chunks.iter().enumerate().take(self.plugin_file_count) {
            let error_at = |node, why: &str, hint| {
                unsupported(
                    format!("{} {why}", self.describe_position(file, node)),
                    hint,
                )
            };
            if let Some(dict) = self.names[file]
                .dicts
                .iter()
                .find(|d| d.value.contains(&Piece::FromModuleName))
            {
                let why = "derives the name of a shared dictionary from the plugin's name";
                return Err(error_at(
                    Some(dict.node),
                    why,
                    "write the dictionary's name as a string",
                ));
            }

            // A C module has its name compiled into its entry point.
            let is_native = chunk.path.ends_with(".so")
                && chunk.source.windows(8).any(|bytes| bytes == b"luaopen_");
            let declares_module = chunk.path.ends_with(DECLARATION_FILE)
                && self.find_mentions(chunk.source).next().is_some();
            if is_native || declares_module {
                let why = "has a module name that kctl cannot change";
                return Err(error_at(None, why, "copy the plugin and change it by hand"));
            }
        }
        Ok(())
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
        for names in self.names.iter().take(self.plugin_file_count) {
            for value in &names.plugin {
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
                .filter(|node| matches!(node.kind, Kind::Text(_)));
            for string in strings {
                for offset in self.find_mentions(&chunk.source[string.bytes.clone()]) {
                    let byte = string.bytes.start + offset;
                    edits.insert(Place { file, byte }, self.name_replacement());
                }
            }
        }

        for (_, module) in self.required_modules() {
            let (prefix, _) = split_known_prefix(&module.value);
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
        // Skip as many bytes of the literals as `kong.plugins.` has.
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

    /// The file that an argument of `require` names, if it is a constant.
    fn find_required_file(&self, module: &Argument<'_>) -> Option<usize> {
        let (name, None) = split_known_prefix(&module.value) else {
            return None;
        };
        file_of(self.chunks, &name)
    }

    /// Finds the libraries that each instance needs its own copy of: those that are edited, and
    /// those that require the plugin or another such library.
    fn find_libraries_to_move(&self, edits: &Edits) -> BTreeSet<usize> {
        let mut moved: BTreeSet<usize> = edits
            .keys()
            .map(|place| place.file)
            .filter(|file| self.is_library(*file))
            .collect();
        let requires: Vec<(usize, usize)> = self
            .required_modules()
            .filter_map(|(file, module)| Some((file, self.find_required_file(module)?)))
            .collect();

        // Each library that moves may take others along, so repeat until none is added.
        loop {
            let former_count = moved.len();
            for &(file, required_file) in &requires {
                let requires_moved_file =
                    !self.is_library(required_file) || moved.contains(&required_file);
                if self.is_library(file) && requires_moved_file {
                    moved.insert(file);
                }
            }
            if moved.len() == former_count {
                return moved;
            }
        }
    }

    /// Fails if a computed name, such as `"lib." .. name`, may stand for one of the `moved`
    /// libraries. kctl can redirect only a `require` whose whole name it knows.
    fn ensure_no_computed_name_reaches(&self, moved: &BTreeSet<usize>) -> Result<(), Fault> {
        for (file, module) in self.required_modules() {
            let path_prefix = match split_known_prefix(&module.value) {
                (prefix, Some(_)) if !prefix.is_empty() => prefix.replace('.', "/"),
                // If `lib/a/b.lua` derives a name from its own, assume that it may require any
                // module below `lib`.
                (_, Some(Piece::FromModuleName)) if self.is_library(file) => {
                    self.chunks[file].path.split(['/', '.']).take(1).collect()
                }
                _ => continue,
            };
            if moved
                .iter()
                .any(|moved| self.chunks[*moved].path.starts_with(&path_prefix))
            {
                return Err(self.cannot_follow_error(file, module));
            }
        }
        Ok(())
    }

    /// Renames the modules and applies `edits`. Returns the files of the instance in their original
    /// order.
    fn apply(&self, mut edits: Edits) -> Result<Files, Fault> {
        edits.extend(self.plan_module_name_edits());
        let moved = self.find_libraries_to_move(&edits);
        self.ensure_no_computed_name_reaches(&moved)?;
        for (file, module) in self.required_modules() {
            if self.is_moved(module, &moved) {
                let (place, edit) = self.prepend_moved_prefix(file, module);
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

    /// Whether an argument of `require` names one of the `moved` libraries.
    fn is_moved(&self, module: &Argument<'_>, moved: &BTreeSet<usize>) -> bool {
        self.find_required_file(module)
            .is_some_and(|file| moved.contains(&file))
    }

    /// The start of the new name of every moved library.
    fn moved_prefix(&self) -> String {
        format!("{ROOT}{}.{MOVED_LIBRARIES_DIR}.", self.new)
    }

    /// The edit with which a `require` finds a library at its new place.
    fn prepend_moved_prefix(&self, file: usize, module: &Argument<'_>) -> (Place, Edit) {
        let chunk = &self.chunks[file];
        let moved_prefix = self.moved_prefix();
        let start = Place {
            file,
            byte: chunk.program.nodes[module.node].bytes.start,
        };
        // `require "lib"` becomes `require "PREFIX.lib"`, and `require(name)` becomes
        // `require("PREFIX." .. name)`.
        let begins_with_string = b"\"'[".contains(&chunk.source[start.byte]);
        let (place, new_text) = match module.value.first() {
            Some(Piece::Literal(_, Some(place))) if begins_with_string => (*place, moved_prefix),
            _ => (start, format!("\"{moved_prefix}\" .. ")),
        };
        let edit = Edit {
            bytes_to_delete: 0,
            new_text,
        };
        (place, edit)
    }

    fn new_path(&self, file: usize, moved: &BTreeSet<usize>) -> String {
        let path = self.chunks[file].path;
        match path.strip_prefix(&format!("kong/plugins/{}/", self.old)) {
            Some(rest) => format!("kong/plugins/{}/{rest}", self.new),
            None if moved.contains(&file) => self.moved_prefix().replace('.', "/") + path,
            None => path.to_owned(),
        }
    }

    /// The known prefix that an argument of `require` must have after the edits.
    fn expected_name(&self, module: &Argument<'_>, moved: &BTreeSet<usize>) -> String {
        let (name, _) = split_known_prefix(&module.value);
        if self.is_plugin_module(&name) {
            let old_root = format!("{ROOT}{}", self.old);
            let new_root = format!("{ROOT}{}", self.new);
            name.replacen(&old_root, &new_root, 1)
        } else if self.is_moved(module, moved) {
            format!("{}{name}", self.moved_prefix())
        } else {
            name
        }
    }

    /// Reads the edited files again: each `require` must name the expected module, and each
    /// dictionary the same one.
    fn verify_edits(&self, files: &Files, moved: &BTreeSet<usize>) -> Result<(), Fault> {
        let chunks: Vec<Chunk<'_>> = files.iter().map(Chunk::new).collect();
        let names = read(&chunks);
        let mut new_names = names
            .iter()
            .flat_map(|names| &names.modules)
            .map(|module| split_known_prefix(&module.value).0);
        for (file, module) in self.required_modules() {
            if new_names.next() != Some(self.expected_name(module, moved)) {
                return Err(self.cannot_follow_error(file, module));
            }
        }

        let dicts = |chunk: &Chunk<'_>| Scan::of(chunk.source).dicts;
        let file_with_other_dicts = self
            .chunks
            .iter()
            .zip(&chunks)
            .position(|(old, new)| old.source != new.source && dicts(old) != dicts(new));
        match file_with_other_dicts {
            None => Ok(()),
            Some(file) => Err(unsupported(
                format!(
                    "{} names modules and a shared dictionary with one constant",
                    self.describe_position(file, None)
                ),
                "write the dictionary's name as a string of its own",
            )),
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
