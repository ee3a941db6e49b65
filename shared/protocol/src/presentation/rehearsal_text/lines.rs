//! Words the code coverage of a rehearsal: which of a release's changed lines ran.
//!
//! To reach more lines, a user can add a test request with `--probe`.

use std::collections::BTreeMap;

use crate::plural;
use crate::proto::v1::{ChangedLinesView, LineRangeView};

/// Kong runs these parts of a plugin for its Admin API and its database, never for a probe.
const OUTSIDE_PROXY: [&str; 4] = ["api.lua", "daos.lua", "schema.lua", "migrations/"];

pub(super) const NOT_MEASURED: &str = "changed lines were not measured";

/// Such as `ran 14 of 17 changed lines`.
pub(super) fn describe_share(lines: Option<&ChangedLinesView>) -> String {
    match lines {
        None => NOT_MEASURED.to_owned(),
        Some(ChangedLinesView { total: 0, .. }) => "no line of code changed".to_owned(),
        Some(ChangedLinesView { total, ran, .. }) => {
            format!("ran {ran} of {}", plural::count(total, "changed line"))
        }
    }
}

/// Names the changed lines that did not run, and says whether a probe can help.
pub(super) fn list_not_run(lines: &ChangedLinesView) -> Vec<String> {
    // Ranges with the same subject and advice share one text.
    let mut groups = BTreeMap::<_, Vec<&LineRangeView>>::new();
    for range in &lines.not_run {
        let key = (range.is_removed, Reach::of(range));
        groups.entry(key).or_default().push(range);
    }
    let mut texts = Vec::new();
    for ((is_removed, reach), ranges) in groups {
        let subject = if is_removed {
            "removed lines not run by the former release"
        } else {
            "changed lines not run"
        };
        let advice = match reach {
            Reach::Probe => "; if a request reaches them, add it with --probe",
            Reach::BeyondProbes => "",
            Reach::OutsideProxy => "; no request through the proxy runs them",
        };
        texts.push(format!("{subject}: {}{advice}", join_ranges(&ranges)));
    }

    // A report has a limited number of ranges. Count the lines beyond them.
    let mut unnamed = lines.total.saturating_sub(lines.ran);
    for range in &lines.not_run {
        unnamed = unnamed.saturating_sub(range.count);
    }
    if unnamed > 0 {
        let count = plural::count(unnamed, "more changed line");
        texts.push(format!("and {count} not run"));
    }
    texts
}

/// What could run a range of lines.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Reach {
    /// The right request.
    Probe,
    /// A service, a configuration or Kong's phase decides, so no probe helps.
    BeyondProbes,
    /// Only the Admin API or the database.
    OutsideProxy,
}

impl Reach {
    fn of(range: &LineRangeView) -> Self {
        if OUTSIDE_PROXY
            .iter()
            .any(|part| range.file.starts_with(*part))
        {
            Self::OutsideProxy
        } else if range.is_beyond_probes {
            Self::BeyondProbes
        } else {
            Self::Probe
        }
    }
}

/// Such as `handler.lua:12-14, 30, token.lua:7`. Consecutive ranges of one file share its name.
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
