//! Words which changed lines of a release ran in its rehearsal.

use crate::plural;
use crate::proto::v1::{ChangedLinesView, LineRangeView, RehearsalView};

/// Kong runs these parts of a plugin for its Admin API and its database, never for a probe.
const OUTSIDE_PROXY: [&str; 4] = ["api.lua", "daos.lua", "schema.lua", "migrations/"];

/// Such as `ran 14 of 17 changed lines`.
pub(super) fn describe_share(lines: Option<&ChangedLinesView>) -> String {
    match lines {
        None => "changed lines were not measured".to_owned(),
        Some(ChangedLinesView { total: 0, .. }) => "no line of code changed".to_owned(),
        Some(ChangedLinesView { total, ran, .. }) => {
            format!("ran {ran} of {}", plural::count(total, "changed line"))
        }
    }
}

/// The same for several plugins together. Returns `None` without any measured change.
pub fn describe_lines_run<'a>(
    rehearsals: impl IntoIterator<Item = &'a RehearsalView>,
) -> Option<String> {
    let mut sum = ChangedLinesView::default();
    for lines in rehearsals
        .into_iter()
        .flat_map(|rehearsal| &rehearsal.changed_lines)
    {
        sum.total = sum.total.saturating_add(lines.total);
        sum.ran = sum.ran.saturating_add(lines.ran);
    }
    (sum.total > 0).then(|| describe_share(Some(&sum)))
}

/// Names the changed lines that did not run, and says whether a probe can help.
pub(super) fn list_not_run(lines: &ChangedLinesView) -> Vec<String> {
    let (outside_proxy, in_proxy): (Vec<_>, Vec<_>) = lines
        .not_run
        .iter()
        .partition(|range| is_outside_proxy(&range.file));
    let mut texts = Vec::new();
    for (ranges, advice) in [
        (in_proxy, "if a request reaches them, add it with --probe"),
        (outside_proxy, "no request through the proxy runs them"),
    ] {
        if !ranges.is_empty() {
            let places = join_ranges(&ranges);
            texts.push(format!("– changed lines not run: {places}; {advice}"));
        }
    }

    let mut unnamed = lines.total.saturating_sub(lines.ran);
    for range in &lines.not_run {
        unnamed = unnamed.saturating_sub(range.count);
    }
    if unnamed > 0 {
        let count = plural::count(unnamed, "more changed line");
        texts.push(format!("– and {count} not run"));
    }
    texts
}

fn is_outside_proxy(file: &str) -> bool {
    OUTSIDE_PROXY.iter().any(|part| file.starts_with(*part))
}

/// Such as `handler.lua:12-14, 30, token.lua:7`.
fn join_ranges(ranges: &[&LineRangeView]) -> String {
    let mut files = Vec::new();
    for of_file in ranges.chunk_by(|a, b| a.file == b.file) {
        let numbers: Vec<_> = of_file.iter().copied().map(format_numbers).collect();
        files.push(format!("{}:{}", of_file[0].file, numbers.join(", ")));
    }
    files.join(", ")
}

fn format_numbers(range: &LineRangeView) -> String {
    if range.first == range.last {
        range.first.to_string()
    } else {
        format!("{}-{}", range.first, range.last)
    }
}
