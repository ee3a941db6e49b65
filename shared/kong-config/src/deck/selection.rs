//! Decides which `_info.select_tags` the plugins of each decK file get.
//!
//! A *prune* deletes the configurations that have these tags but are not in the files. decK joins
//! the tags of all files, so one team's prune can later delete the plugins of another. Here, tags
//! stay with their file. The exception is a *header-only* file, which has no entities: files
//! without tags inherit its tags.

use std::collections::{BTreeMap, BTreeSet};

use super::known::HEADER_FIELDS;
use super::node::Node;
use super::problem::{DeckProblem, DeckProblems, FILES_CONFLICT, FileLine};

const PATH: &str = "_info.select_tags";
/// The path of a field in a problem that names only a file and a line.
const NO_PATH: &str = "";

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
        // Keyed by the tags, so that equal sets count once.
        let inheritable: BTreeMap<_, _> = roots
            .iter()
            .filter(|root| is_header_only(root))
            .filter_map(|root| self.tags.get(&root.at.file).cloned())
            .collect();

        let mut files_with_plugins = BTreeSet::new();
        for at in plugins {
            files_with_plugins.insert(at.file);
            self.tags.entry(at.file).or_insert_with(|| {
                if inheritable.len() > 1 {
                    let message =
                        "this file has no select_tags, and other files offer different ones";
                    problems.add(
                        FILES_CONFLICT,
                        at,
                        NO_PATH,
                        message,
                        "use the files of one team at a time",
                    );
                }
                (inheritable.keys().next().cloned().unwrap_or_default(), at)
            });
        }

        // A file with only routes and the like has the tags of decK's entities. They must not make
        // a prune of the other files ambiguous.
        let mut relevant = self.tags.clone();
        for root in roots {
            let is_about_plugins = files_with_plugins.contains(&root.at.file)
                || root.entries().iter().any(|(key, _)| key.text == "plugins");
            if !is_about_plugins && !is_header_only(root) {
                relevant.remove(&root.at.file);
            }
        }
        // If no other file has tags, keep these: without any, a prune would have no limit.
        if !relevant.is_empty() {
            self.tags = relevant;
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
