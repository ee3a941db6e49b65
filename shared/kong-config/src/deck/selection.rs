//! Decides which `select_tags` the plugins of each file get.
//!
//! decK joins the tags of all files, so that one team's prune later deletes the plugins of another. Here, tags stay with their
//! file. Only a file without any list of entities lends its tags to the files that have none.

use std::collections::{BTreeMap, BTreeSet};

use super::known::TOP;
use super::node::Node;
use super::problem::{DeckProblem, DeckProblems, FILES_CONFLICT, FileLine};

const PATH: &str = "_info.select_tags";

#[derive(Debug, Default)]
pub(super) struct Selection {
    /// By file.
    tags: BTreeMap<u32, (BTreeSet<String>, FileLine)>,
}

impl Selection {
    pub fn add(&mut self, tags: BTreeSet<String>, at: FileLine) {
        if !tags.is_empty() {
            self.tags.insert(at.file, (tags, at));
        }
    }

    /// Completes the tags of the files that have these plugins.
    pub fn lend(
        &mut self,
        roots: &[Node],
        plugins: impl Iterator<Item = FileLine>,
        problems: &mut DeckProblems,
    ) {
        let is_header = |root: &&Node| {
            root.entries()
                .iter()
                .all(|(key, _)| TOP.contains(&key.text.as_str()))
        };
        let lent: BTreeMap<_, _> = roots
            .iter()
            .filter(is_header)
            .filter_map(|root| self.tags.get(&root.at.file).cloned())
            .collect();

        for at in plugins {
            self.tags.entry(at.file).or_insert_with(|| {
                if lent.len() > 1 {
                    let message =
                        "this file has no select_tags, and other files offer different ones";
                    problems.add(
                        FILES_CONFLICT,
                        at,
                        "",
                        message,
                        "use the files of one team at a time",
                    );
                }
                (lent.keys().next().cloned().unwrap_or_default(), at)
            });
        }
    }

    pub fn of(&self, file: u32) -> impl Iterator<Item = &String> + Clone {
        self.tags.get(&file).into_iter().flat_map(|(tags, _)| tags)
    }

    /// The tags of all files.
    pub fn all(&self) -> BTreeSet<String> {
        self.tags
            .values()
            .flat_map(|(tags, _)| tags)
            .cloned()
            .collect()
    }

    /// Why the files cannot be pruned together.
    pub fn conflict(&self, problems: &DeckProblems) -> Option<DeckProblem> {
        let (first, there) = self.tags.values().next()?;
        let (_, at) = self.tags.values().find(|(tags, _)| tags != first)?;
        Some(DeckProblem {
            code: FILES_CONFLICT,
            place: problems.place(*at, PATH),
            message: format!(
                "{} has other select_tags, so it is unclear what to prune",
                problems.place(*there, "").file
            ),
            hint: "use --prune with the files of one team at a time".to_owned(),
        })
    }
}
