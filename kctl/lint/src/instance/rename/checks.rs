//! Rejects a plugin that `--as` cannot rename from `kong.plugins.OLD` to `kong.plugins.NEW`, before
//! the edits and after them. A library is a module outside the plugin's directory; the `moved`
//! libraries are those of which the renamed plugin gets its own copy.
//!
//! The argument of a `require` is a list of [`Piece`]s: `"lib." .. name` has a literal and a
//! computed piece. A `file` is an index into the package's files. For each file, `chunks` has its
//! parsed source, and `names` its expressions that name a module or a shared dictionary.

use std::collections::BTreeSet;

use kctl_package::DECLARATION_FILE;
use kctl_package::lua::{NodeId, Scan};
use kctl_protocol::fault::Fault;

use super::{Files, ROOT, Renamer};
use crate::instance::chunk::Chunk;
use crate::instance::expression::{Piece, split_literal_prefix};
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
        let (prefix, first_computed_piece) = split_literal_prefix(&module.value);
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

    /// Rejects a plugin that derives the name of a shared dictionary from its own, because the
    /// renamed plugin would use a dictionary that nginx lacks. Also rejects one that has its name
    /// in a file that kctl cannot edit.
    pub(super) fn ensure_own_files_can_move(&self) -> Result<(), Fault> {
        // The plugin's own files come before the libraries.
        for (file, chunk) in self.chunks.iter().enumerate().take(self.plugin_file_count) {
            self.ensure_dict_names_are_fixed(file)?;
            if self.has_uneditable_module_name(chunk) {
                let position = self.describe_position(file, None);
                return Err(unsupported(
                    format!("{position} has a module name that kctl cannot change"),
                    "copy the plugin and change it by hand",
                ));
            }
        }
        Ok(())
    }

    fn ensure_dict_names_are_fixed(&self, file: usize) -> Result<(), Fault> {
        for dict in &self.names[file].dicts {
            if dict.value.contains(&Piece::FromModuleName) {
                let position = self.describe_position(file, Some(dict.node));
                let why = "derives the name of a shared dictionary from the plugin's name";
                return Err(unsupported(
                    format!("{position} {why}"),
                    "write the dictionary's name as a string",
                ));
            }
        }
        Ok(())
    }

    fn has_uneditable_module_name(&self, chunk: &Chunk<'_>) -> bool {
        if chunk.path.ends_with(".so") {
            // A C module has its name compiled into its entry point, `luaopen_NAME`.
            return chunk.source.windows(8).any(|bytes| bytes == b"luaopen_");
        }
        // kctl does not edit a `kong.plugins.OLD` in the plugin's kctl.toml.
        chunk.path.ends_with(DECLARATION_FILE) && self.find_mentions(chunk.source).next().is_some()
    }

    /// Reads the edited files again: each `require` must name the expected module, and each
    /// dictionary the same one.
    pub(super) fn verify_edits(&self, files: &Files, moved: &BTreeSet<usize>) -> Result<(), Fault> {
        let chunks: Vec<Chunk<'_>> = files.iter().map(Chunk::new).collect();
        let names = read(&chunks);
        let mut new_names = names
            .iter()
            .flat_map(|names| &names.modules)
            .map(|module| split_literal_prefix(&module.value))
            .map(|(literal_prefix, _)| literal_prefix);
        // The edits add and remove no `require`, so old and new ones pair up in order.
        for (file, module) in self.required_modules() {
            if new_names.next() != Some(self.expected_name(module, moved)) {
                return Err(self.cannot_follow_error(file, module));
            }
        }
        self.ensure_dicts_are_unchanged(&chunks)
    }

    /// An edited constant may name a shared dictionary as well as modules.
    fn ensure_dicts_are_unchanged(&self, edited_chunks: &[Chunk<'_>]) -> Result<(), Fault> {
        let dicts = |chunk: &Chunk<'_>| Scan::of(chunk.source).dicts;
        let file_with_other_dicts = self
            .chunks
            .iter()
            .zip(edited_chunks)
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

    /// The literal prefix that an argument of `require` must have after the edits.
    fn expected_name(&self, module: &Argument<'_>, moved: &BTreeSet<usize>) -> String {
        let (name, _) = split_literal_prefix(&module.value);
        if self.is_plugin_module(&name) {
            let old_root = format!("{ROOT}{}", self.old);
            let new_root = format!("{ROOT}{}", self.new);
            name.replacen(&old_root, &new_root, 1)
        } else if self.is_moved(module, moved) {
            format!("{}{name}", self.library_prefix())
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
            .find(|(package_path, _)| package_path == chunk.path)
            .map_or(chunk.path, |(_, users_path)| users_path);
        node.map_or(path.to_owned(), |node| {
            format!("{path}:{}", chunk.first_line(node))
        })
    }
}
