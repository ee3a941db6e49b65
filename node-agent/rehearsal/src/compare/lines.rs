//! Finds the lines of code that the new release adds, changes or removes, and counts how many of
//! them ran.
//!
//! A [`Run`] records one release in a temporary Kong: its source files, and the lines that each
//! request ran. The diff compares each file's [`Outline`], its code without comments and layout.

mod outline;
pub(super) mod tokens;

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::rehearsal::{ChangedLines, LineRange};
use similar::{Algorithm, DiffTag, capture_diff_slices};

use self::outline::Outline;
use super::assumptions::is_resource;
use super::report::{count, shorten};
use crate::run::{MissingPart, Run, SourceFile};

type Files = BTreeMap<String, SourceFile>;
/// Numbers of lines, by the name of their file.
type LinesByFile = BTreeMap<String, BTreeSet<u32>>;

/// Lines of code that follow each other in the former file, and those that replace them.
struct Hunk<'a> {
    former_file: &'a str,
    former_lines: BTreeSet<u32>,
    new_file: &'a str,
    new_lines: BTreeSet<u32>,
}

/// The lines of code that `new` adds or changes. Layout, comments, the names of files and the
/// handler's `VERSION` do not count.
pub fn find_changed_lines(former: &Run, new: &Run, plugin: &str) -> LinesByFile {
    let mut changed = LinesByFile::new();
    for hunk in list_hunks(former, new, plugin) {
        add_lines(&mut changed, hunk.new_file, hunk.new_lines);
    }
    changed
}

fn add_lines(all: &mut LinesByFile, file: &str, lines: BTreeSet<u32>) {
    if !lines.is_empty() {
        all.entry(file.to_owned()).or_default().extend(lines);
    }
}

fn list_hunks<'a>(former: &'a Run, new: &'a Run, plugin: &str) -> Vec<Hunk<'a>> {
    static NO_FILES: Files = Files::new();
    let [former_files, new_files] =
        [former, new].map(|run| run.sources.get(plugin).unwrap_or(&NO_FILES));
    // An empty name stands for a file that one release lacks.
    let mut pairs = Vec::new();
    for (name, file) in new_files {
        let origin = former_files
            .get_key_value(name)
            .map(|(name, _)| name.as_str())
            .or_else(|| find_origin(file, former_files));
        pairs.push((origin.unwrap_or_default(), name.as_str()));
    }
    for name in former_files.keys() {
        if pairs.iter().all(|(origin, _)| origin != name) {
            pairs.push((name, ""));
        }
    }

    let no_file = SourceFile::default();
    let mut hunks = Vec::new();
    for (former_file, new_file) in pairs {
        let former = former_files.get(former_file).unwrap_or(&no_file);
        let new = new_files.get(new_file).unwrap_or(&no_file);
        if former.text != new.text {
            let changes = diff(&Outline::of(former), &Outline::of(new)).into_iter();
            hunks.extend(changes.map(|[former_lines, new_lines]| Hunk {
                former_file,
                former_lines,
                new_file,
                new_lines,
            }));
        }
    }
    hunks
}

/// Finds the former file that has most of the lines of a file with a new name.
fn find_origin<'a>(file: &SourceFile, former_files: &'a Files) -> Option<&'a str> {
    let lines = list_distinct_lines(file);
    let count_shared = |former| list_distinct_lines(former).intersection(&lines).count();
    let (shared, origin) = former_files
        .iter()
        .map(|(name, former)| (count_shared(former), name))
        .max_by_key(|(shared, _)| *shared)?;
    (shared * 2 > lines.len()).then_some(origin)
}

fn list_distinct_lines(file: &SourceFile) -> BTreeSet<&str> {
    file.text.lines().map(str::trim).collect()
}

/// Returns the former and the new lines of each hunk.
fn diff(former: &Outline, new: &Outline) -> Vec<[BTreeSet<u32>; 2]> {
    let former_texts = former.list_texts();
    let new_texts = new.list_texts();
    let mut hunks = Vec::new();
    // Track the positions here, because those of `similar` may be out of date once it has shifted a
    // hunk.
    let mut removed = 0..0;
    let mut added = 0..0;
    for operation in capture_diff_slices(Algorithm::Patience, &former_texts, &new_texts) {
        removed = removed.end..removed.end + operation.old_range().len();
        added = added.end..added.end + operation.new_range().len();
        let differs_only_in_line_breaks = operation.tag() == DiffTag::Replace
            && former_texts[removed.clone()].join(" ") == new_texts[added.clone()].join(" ");
        if operation.tag() != DiffTag::Equal && !differs_only_in_line_breaks {
            hunks.push([
                former.find_code(removed.clone()),
                new.find_code(added.clone()),
            ]);
        }
    }
    hunks
}

/// Counts the changed lines, and lists those that never ran. `None` if lines were not measured.
pub(super) fn measure(former: &Run, new: &Run, plugin: &str) -> Option<ChangedLines> {
    new.sources.get(plugin)?;
    let [former_ran, new_ran] = [former, new].map(|run| list_all_lines_that_ran(run, plugin));
    let mut changed = LinesByFile::new();
    let mut removed = LinesByFile::new();
    for hunk in list_hunks(former, new, plugin) {
        // A hunk's new lines always count. Its former lines count too if the hunk removes code, or
        // if only the new side ran in full: the rehearsal has then not compared the two sides.
        let only_new_side_ran = have_all_run(&new_ran, hunk.new_file, &hunk.new_lines)
            && !have_all_run(&former_ran, hunk.former_file, &hunk.former_lines);
        if hunk.former_lines.len() > hunk.new_lines.len() || only_new_side_ran {
            add_lines(&mut removed, hunk.former_file, hunk.former_lines);
        }
        add_lines(&mut changed, hunk.new_file, hunk.new_lines);
    }

    // Changed lines should have run in the new release, and removed lines in the former one.
    let mut figures = ChangedLines::default();
    for (run, ran, by_file, is_removed) in [
        (new, new_ran, changed, false),
        (former, former_ran, removed, true),
    ] {
        let depends_on_stubs = asks_for_resource(run, plugin);
        for (name, lines) in by_file {
            let file = &run.sources[plugin][&name];
            let not_run = &lines - &ran[&name];
            figures.total += count(lines.len());
            figures.ran += count(lines.len() - not_run.len());
            let outline = Outline::of(file);
            for lines in join_into_ranges(file, not_run) {
                figures.not_run.push(LineRange {
                    file: shorten(&name),
                    first: lines[0],
                    last: lines[lines.len() - 1],
                    count: count(lines.len()),
                    is_removed,
                    // Whether not even a request that the user adds could reach these lines.
                    is_beyond_probes: depends_on_stubs
                        || outline.is_beyond_requests(lines[0], &ran[&name]),
                });
            }
        }
    }
    figures.not_run.truncate(ChangedLines::MAX_RANGES);
    Some(figures)
}

fn list_all_lines_that_ran(run: &Run, plugin: &str) -> LinesByFile {
    let names = run.sources.get(plugin).into_iter().flat_map(Files::keys);
    names
        .map(|name| (name.clone(), list_lines_that_ran(run, plugin, name)))
        .collect()
}

/// True for a file that the release lacks, because that side of a hunk has no lines.
fn have_all_run(ran: &LinesByFile, file: &str, lines: &BTreeSet<u32>) -> bool {
    ran.get(file).is_none_or(|ran| lines.is_subset(ran))
}

/// Whether the plugin needs a service, the network, a file or a variable, which a rehearsal fakes
/// or lacks. A user's `--probe` could then reach no further lines. The database does not count,
/// because the rehearsal copies a probe's credential from it. Nor does a setting of Kong, which the
/// temporary Kong has too, only with another value.
fn asks_for_resource(run: &Run, plugin: &str) -> bool {
    run.list_exchanges()
        .flat_map(|exchange| &exchange.calls)
        .filter(|call| call.plugin == plugin)
        .flat_map(|call| &call.needs)
        .any(|need| {
            is_resource(*need) && !matches!(need, MissingPart::Database | MissingPart::Setting)
        })
}

/// The lines that ran in any request or outside of requests. `file` is a name in [`Run::sources`].
pub fn list_lines_that_ran(run: &Run, plugin: &str, file: &str) -> BTreeSet<u32> {
    run.list_exchanges()
        .map(|exchange| &exchange.lines)
        .chain([&run.background_lines])
        .filter_map(|lines| lines.get(plugin)?.get(file))
        .flatten()
        .copied()
        .collect()
}

/// Joins lines that have no other code between them.
fn join_into_ranges(file: &SourceFile, lines: BTreeSet<u32>) -> Vec<Vec<u32>> {
    Vec::from_iter(lines)
        .chunk_by(|line, next| file.code_lines.range(*line + 1..*next).next().is_none())
        .map(<[u32]>::to_vec)
        .collect()
}
