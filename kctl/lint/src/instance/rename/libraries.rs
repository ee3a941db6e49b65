//! Gives an *instance*, the copy of a plugin that `--as` renames, its own copies of libraries.
//!
//! A library is a module outside the plugin's directory. Instances share it, unless it refers to
//! the plugin. Then `lib.util` becomes `kong.plugins.NEW._modules.lib.util`.
//!
//! The argument of a `require` is a list of [`Piece`]s: `"lib." .. name` has a literal and a
//! computed piece. A `file` is an index into the package's parsed files, the `chunks`.

use std::collections::BTreeSet;

use kctl_protocol::fault::Fault;

use super::{Edit, Edits, ROOT, Renamer};
use crate::instance::chunk::{Place, file_of};
use crate::instance::expression::{Piece, split_literal_prefix};
use crate::instance::reader::Argument;

/// The directory in the instance for modules that lay beside the plugin.
const MOVED_LIBRARIES_DIR: &str = "_modules";

impl Renamer<'_> {
    /// Finds the libraries that each instance needs its own copy of: those that are edited, and
    /// those that require the plugin or another such library.
    pub(super) fn find_libraries_to_move(&self, edits: &Edits) -> BTreeSet<usize> {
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
                let requires_plugin = !self.is_library(required_file);
                if self.is_library(file) && (requires_plugin || moved.contains(&required_file)) {
                    moved.insert(file);
                }
            }
            if moved.len() == former_count {
                return moved;
            }
        }
    }

    /// The file that an argument of `require` names, if it is a constant.
    fn find_required_file(&self, module: &Argument<'_>) -> Option<usize> {
        let (name, computed_piece) = split_literal_prefix(&module.value);
        if computed_piece.is_some() {
            return None;
        }
        file_of(self.chunks, &name)
    }

    /// Fails if a computed name, such as `"lib." .. name`, may stand for one of the `moved`
    /// libraries. kctl can redirect only a `require` whose whole name it knows.
    pub(super) fn ensure_no_computed_name_reaches(
        &self,
        moved: &BTreeSet<usize>,
    ) -> Result<(), Fault> {
        for (file, module) in self.required_modules() {
            let Some(path_prefix) = self.find_prefix_of_computed_name(file, module) else {
                continue;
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

    /// The start of the paths that a computed name may stand for: `lib/` for `"lib." .. name`.
    /// Returns `None` if the name is a constant, or if nothing is known about its start.
    fn find_prefix_of_computed_name(&self, file: usize, module: &Argument<'_>) -> Option<String> {
        let (literal_prefix, Some(computed_piece)) = split_literal_prefix(&module.value) else {
            return None;
        };
        if !literal_prefix.is_empty() {
            return Some(literal_prefix.replace('.', "/"));
        }
        // If `lib/a/b.lua` derives a name from its own, assume that it may require any module
        // below `lib`.
        if matches!(computed_piece, Piece::FromModuleName) && self.is_library(file) {
            let top_directory = self.chunks[file].path.split(['/', '.']).next();
            return top_directory.map(str::to_owned);
        }
        None
    }

    /// Whether an argument of `require` names one of the `moved` libraries.
    pub(super) fn is_moved(&self, module: &Argument<'_>, moved: &BTreeSet<usize>) -> bool {
        self.find_required_file(module)
            .is_some_and(|file| moved.contains(&file))
    }

    /// The start of the new name of every moved library.
    pub(super) fn library_prefix(&self) -> String {
        format!("{ROOT}{}.{MOVED_LIBRARIES_DIR}.", self.new)
    }

    /// The edit with which a `require` finds a library at its new place.
    pub(super) fn prepend_library_prefix(
        &self,
        file: usize,
        module: &Argument<'_>,
    ) -> (Place, Edit) {
        let chunk = &self.chunks[file];
        let library_prefix = self.library_prefix();
        let start = Place {
            file,
            byte: chunk.program.nodes[module.node].bytes.start,
        };
        // `require "lib"` becomes `require "PREFIX.lib"`, and `require(name)` becomes
        // `require("PREFIX." .. name)`.
        let begins_with_string = b"\"'[".contains(&chunk.source[start.byte]);
        let (place, new_text) = match module.value.first() {
            Some(Piece::Literal(_, Some(place))) if begins_with_string => (*place, library_prefix),
            _ => (start, format!("\"{library_prefix}\" .. ")),
        };
        let edit = Edit {
            bytes_to_delete: 0,
            new_text,
        };
        (place, edit)
    }
}
