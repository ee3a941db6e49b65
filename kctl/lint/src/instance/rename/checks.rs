//! Rejects a plugin that `--as` cannot rename from `kong.plugins.OLD` to `kong.plugins.NEW`, before
//! the edits and after them. A *library* is a module outside the plugin's directory; the `moved`
//! libraries are those of which the renamed plugin gets its own copy.
//!
//! The argument of a `require` is a list of [`Piece`]s: `"lib." .. name` has a literal and a
//! computed piece. The leading literals are its *known prefix*. A `file` is an index into the
//! package's files.

use std::collections::BTreeSet;

use kctl_package::DECLARATION_FILE;
use kctl_package::lua::{NodeId, Scan};
use kctl_shared::fault::Fault;

use super::{Files, ROOT, Renamer};
use crate::instance::chunk::Chunk;
use crate::instance::expression::{Piece, split_known_prefix};
use crate::instance::reader::{Argument, read};
use crate::instance::unsupported;

const CANNOT_FOLLOW_HINT: &str = "write the module's name as a string that begins with \
    kong.plugins.NAME, or derive it from `...`";

impl Renamer<'_> {
    /// Fails if a `require` computes a name that may be a module of the plugin, but kctl cannot
    /// find the string that it would have to edit.
    pub(super) fn ensure_names_can_be_followed(&self) -> Result<(), Fault> {
        for (file, module) in self.required_modules() {
            if !self.can_follow(file, module) {
                return Err(self.cannot_follow_error(file, module));
            }
        }
        Ok(())
    }

    fn can_follow(&self, file: usize, module: &Argument<'_>) -> bool {
        let (prefix, first_computed_piece) = split_known_prefix(&module.value);
        match first_computed_piece {
            // The whole name is known.
            None => true,
            // Lua passes a module its own name as `...`. A name that is derived from it changes by
            // itself when the file moves.
            Some(Piece::FromModuleName) => true,
            // A library's `require(name)` gets the whole name from its caller, and kctl edits the
            // string in the caller.
            Some(_) if self.is_library(file) && prefix.is_empty() => true,
            // The prefix must show whether the module is the plugin's. In `"kong.plugins." .. name`
            // it ends too early.
            Some(_) => {
                let is_other_module = !format!("{ROOT}{}", self.old).starts_with(&prefix);
                is_other_module || self.is_plugin_module(&prefix)
            }
        }
    }

    /// Rejects a plugin whose name also decides a shared dictionary, or is in a file that kctl
    /// cannot edit.
    pub(super) fn ensure_own_files_can_move(&self) -> Result<(), Fault> {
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

    /// Reads the edited files again: each `require` must name the expected module, and each
    /// dictionary the same one.
    pub(super) fn verify_edits(&self, files: &Files, moved: &BTreeSet<usize>) -> Result<(), Fault> {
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

    pub(super) fn cannot_follow_error(&self, file: usize, module: &Argument<'_>) -> Fault {
        let position = self.describe_position(file, Some(module.node));
        unsupported(
            format!("{position} requires a module by a name that kctl cannot follow"),
            CANNOT_FOLLOW_HINT,
        )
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
}
