//! Finds the lines of code that the new release changes, and counts how many of them ran.

mod outline;
pub(super) mod tokens;

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::rehearsal::{ChangedLines, LineRange};
use similar::{Algorithm, DiffTag, capture_diff_slices};

use self::outline::Outline;
use super::report::{count, shorten};
use crate::run::{Run, SourceFile};

type Files = BTreeMap<String, SourceFile>;

/// The lines of code that `new` adds or changes, by file. Layout, comments and the names of files
/// do not count. A deletion counts for a line beside it.
pub fn find_changed_lines(
    former: &Run,
    new: &Run,
    plugin: &str,
) -> BTreeMap<String, BTreeSet<u32>> {
    let no_files = Files::new();
    let former_files = former.sources.get(plugin).unwrap_or(&no_files);
    let new_files = new.sources.get(plugin).unwrap_or(&no_files);
    let no_file = SourceFile::default();
    let mut changed = BTreeMap::new();
    for (name, file) in new_files {
        let origin = former_files
            .get(name)
            .or_else(|| find_origin(file, former_files))
            .unwrap_or(&no_file);
        if origin.text != file.text {
            changed.insert(name.clone(), diff(&Outline::of(origin), &Outline::of(file)));
        }
    }
    changed.retain(|_, lines| !lines.is_empty());
    changed
}

/// Finds the former file that has most of the lines of a file with a new name.
fn find_origin<'a>(file: &SourceFile, former_files: &'a Files) -> Option<&'a SourceFile> {
    let lines = list_distinct_lines(file);
    let (shared, origin) = former_files
        .values()
        .map(|former| {
            (
                list_distinct_lines(former).intersection(&lines).count(),
                former,
            )
        })
        .max_by_key(|(shared, _)| *shared)?;
    (shared * 2 > lines.len()).then_some(origin)
}

fn list_distinct_lines(file: &SourceFile) -> BTreeSet<&str> {
    file.text.lines().map(str::trim).collect()
}

fn diff(former: &Outline, new: &Outline) -> BTreeSet<u32> {
    let former_texts = former.list_texts();
    let new_texts = new.list_texts();
    let mut changed = BTreeSet::new();
    // The position that the library gives for a deletion may be out of date once it has shifted it.
    let mut next = 0;
    for operation in capture_diff_slices(Algorithm::Patience, &former_texts, &new_texts) {
        let added = next..next + operation.new_range().len();
        next = added.end;
        match operation.tag() {
            DiffTag::Equal => {}
            DiffTag::Delete => changed.extend(new.find_code_for_deletion(added.start)),
            // Only the line breaks have moved.
            DiffTag::Replace
                if former_texts[operation.old_range()].join(" ")
                    == new_texts[added.clone()].join(" ") => {}
            _ => changed.extend(added.filter_map(|index| new.find_code_for_line(index))),
        }
    }
    changed
}

/// `None` if the plugin's lines were not measured.
pub(super) fn measure(former: &Run, new: &Run, plugin: &str) -> Option<ChangedLines> {
    let files = new.sources.get(plugin)?;
    let mut figures = ChangedLines::default();
    for (name, changed) in find_changed_lines(former, new, plugin) {
        let not_run = &changed - &list_lines_that_ran(new, plugin, &name);
        figures.total += count(changed.len());
        figures.ran += count(changed.len() - not_run.len());
        figures
            .not_run
            .extend(join_into_ranges(&name, &files[&name], not_run));
    }
    figures.not_run.truncate(ChangedLines::MAX_RANGES);
    Some(figures)
}

/// The lines that ran in any request or outside of requests. `file` is a name in [`Run::sources`].
pub fn list_lines_that_ran(run: &Run, plugin: &str, file: &str) -> BTreeSet<u32> {
    super::list_exchanges(run)
        .map(|exchange| &exchange.lines)
        .chain([&run.background_lines])
        .filter_map(|lines| lines.get(plugin)?.get(file))
        .flatten()
        .copied()
        .collect()
}

/// Joins lines that have no other code between them.
fn join_into_ranges(name: &str, file: &SourceFile, lines: BTreeSet<u32>) -> Vec<LineRange> {
    Vec::from_iter(lines)
        .chunk_by(|line, next| file.code_lines.range(*line + 1..*next).next().is_none())
        .map(|lines| LineRange {
            file: shorten(name),
            first: lines[0],
            last: lines[lines.len() - 1],
            count: count(lines.len()),
        })
        .collect()
}
