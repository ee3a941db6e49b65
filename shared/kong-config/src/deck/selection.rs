//! Decides which `_info.select_tags` the plugins of each decK file get.
//!
//! `--prune` deletes the configurations that have these tags but are not in the files. decK joins
//! the tags of all files, so one team's prune can later delete the plugins of another. Here, tags
//! stay with their file. The exception is a file that has only a header and no entities: files
//! without tags inherit its tags.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use super::known::HEADER_FIELDS;
use super::node::Node;
use super::problem::{DeckProblem, DeckProblems, FILES_CONFLICT, FileLine, NO_PATH};

const PATH: &str = "_info.select_tags";

#[derive(Debug, Default)]
pub(super) struct Selection {
    /// By the number of a file: its tags, and the line to report for them.
    tags: BTreeMap<u32, (BTreeSet<String>, FileLine)>,
}

impl Selection {
    pub fn add(&mut self, tags: BTreeSet<String>, at: FileLine) {
        if !tags.is_empty() {
            self.tags.insert(at.file, (tags, at));
        }
    }

    /// Gives the tags of the header-only files to each file that has plugins but no tags.
    /// `roots` are the parsed files, and `plugins` the lines of all their plugins.
    pub fn inherit_tags(
        &mut self,
        roots: &[Node],
        plugins: impl Iterator<Item = FileLine>,
        problems: &mut DeckProblems,
    ) {
        let offered_tags = self.tags_of_header_only_files(roots);
        let mut files_with_plugins = BTreeSet::new();
        for at in plugins {
            files_with_plugins.insert(at.file);
            let Entry::Vacant(file_without_tags) = self.tags.entry(at.file) else {
                continue;
            };
            if offered_tags.len() > 1 {
                let message = "this file has no select_tags, and other files offer different ones";
                let hint = "use the files of one team at a time";
                problems.add(FILES_CONFLICT, at, NO_PATH, message, hint);
            }
            // Record the file even if nothing is offered: in a prune, having no tags conflicts with
            // the tags of another file.
            let tags = offered_tags.first().cloned().unwrap_or_default();
            file_without_tags.insert((tags, at));
        }
        self.drop_tags_of_unrelated_files(roots, &files_with_plugins);
    }

    /// The different sets of tags that the header-only files have.
    fn tags_of_header_only_files(&self, roots: &[Node]) -> BTreeSet<BTreeSet<String>> {
        roots
            .iter()
            .filter(|root| is_header_only(root))
            .filter_map(|root| self.tags.get(&root.at.file))
            .map(|(tags, _)| tags.clone())
            .collect()
    }

    /// Forgets the tags of files that have only other entities, such as routes. kctl prunes only
    /// plugins, so different tags in such a file are no conflict.
    fn drop_tags_of_unrelated_files(&mut self, roots: &[Node], files_with_plugins: &BTreeSet<u32>) {
        let mut remaining = self.tags.clone();
        for root in roots {
            // A file with `plugins: []` has no plugin, but is about plugins too.
            let is_about_plugins =
                files_with_plugins.contains(&root.at.file) || root.get("plugins").is_some();
            if !is_about_plugins && !is_header_only(root) {
                remaining.remove(&root.at.file);
            }
        }
        // If all files are unrelated, keep their tags: without any, a prune would have no limit.
        if !remaining.is_empty() {
            self.tags = remaining;
        }
    }

    pub fn tags_of(&self, file: u32) -> impl Iterator<Item = &String> + Clone {
        self.tags.get(&file).into_iter().flat_map(|(tags, _)| tags)
    }

    /// The tags of all files.
    pub fn all_tags(&self) -> BTreeSet<String> {
        self.tags
            .values()
            .flat_map(|(tags, _)| tags)
            .cloned()
            .collect()
    }

    /// Why the files cannot be pruned together.
    pub fn find_prune_conflict(&self, problems: &DeckProblems) -> Option<DeckProblem> {
        let (first_tags, first_line) = self.tags.values().next()?;
        let (_, at) = self.tags.values().find(|(tags, _)| tags != first_tags)?;
        Some(DeckProblem {
            code: FILES_CONFLICT,
            place: problems.place(*at, PATH),
            message: format!(
                "{} has other select_tags, so it is unclear what to prune",
                problems.place(*first_line, NO_PATH).file
            ),
            hint: "use --prune with the files of one team at a time".to_owned(),
        })
    }
}

fn is_header_only(root: &Node) -> bool {
    root.entries()
        .iter()
        .all(|(key, _)| HEADER_FIELDS.contains(&key.text.as_str()))
}
