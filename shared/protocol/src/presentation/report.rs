//! A [`Report`] is the text of a plan, a change or a problem, as lines that begin with a symbol.
//! The terminal, Markdown and the dashboard render the same report, so they cannot disagree.
//!
//! A line belongs into a brief report only if it changes what the reader knows or does.

pub mod change;
pub mod plan;
pub mod status;
#[cfg(test)]
mod tests;
mod traffic;

use std::fmt;

use crate::codes::Code;
use crate::word::Tone;
use crate::word_enum;

/// How much a report says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReportDetail {
    Brief,
    /// Also what went well, and figures that are only for information.
    Full,
}

word_enum! {
    /// The symbol that begins a line.
    pub enum Mark {
        Add = "+",
        Edit = "~",
        Remove = "-",
        Remark = "·",
        /// Something was not checked.
        Gap = "–",
        Warning = "▲",
        Failure = "✖",
        Success = "✔",
        Undone = "↺",
        Running = "◐",
        Paused = "‖",
        Pending = "○",
    }
}

impl Mark {
    /// The symbol for an error code. An abort is no failure, because a person asked for it.
    pub fn of_error(code: &str) -> Self {
        if Code::parse(code) == Code::ABORTED {
            Self::Remark
        } else {
            Self::Failure
        }
    }

    pub fn tone(self) -> Tone {
        match self {
            Self::Add | Self::Edit | Self::Remove => Tone::Calm,
            Self::Remark | Self::Gap | Self::Undone | Self::Pending => Tone::Idle,
            Self::Warning | Self::Paused => Tone::Warn,
            Self::Failure => Tone::Bad,
            Self::Success => Tone::Good,
            Self::Running => Tone::Busy,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReportLine {
    pub mark: Mark,
    pub text: String,
    /// The code of a problem; otherwise empty.
    pub code: String,
    /// Indented rows below the text.
    pub details: Vec<String>,
}

impl ReportLine {
    pub fn new(mark: Mark, text: impl Into<String>) -> Self {
        Self {
            mark,
            text: text.into(),
            code: String::new(),
            details: Vec::new(),
        }
    }

    /// A problem. Kong's errors can have several rows; all but the first become details.
    pub fn of_problem(mark: Mark, message: &str, code: impl ToString) -> Self {
        let mut rows = message.lines().map(|row| row.replace('\t', "  "));
        Self {
            code: code.to_string(),
            ..Self::new(mark, rows.next().unwrap_or_default()).with_details(rows)
        }
    }

    pub fn with_details(mut self, details: impl IntoIterator<Item: Into<String>>) -> Self {
        self.details.extend(details.into_iter().map(Into::into));
        self
    }

    pub fn to_rows(&self) -> Vec<String> {
        let gap = if self.code.is_empty() { "" } else { "   " };
        let mut rows = vec![format!("{} {}{gap}{}", self.mark, self.text, self.code)];
        rows.extend(self.details.iter().map(|detail| format!("    {detail}")));
        rows
    }
}

impl fmt::Display for ReportLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_rows().join("\n"))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The differences, the warnings, and what was not checked.
    pub lines: Vec<ReportLine>,
    /// The outcome, such as `✔ Installed gate 1.0.0 on 2 nodes`.
    pub results: Vec<ReportLine>,
    /// Commands with their purpose, such as `undo: kctl undo 7`.
    pub next: Vec<String>,
}

impl From<Vec<ReportLine>> for Report {
    fn from(lines: Vec<ReportLine>) -> Self {
        Self {
            lines,
            ..Self::default()
        }
    }
}

impl Report {
    pub fn of_result(mark: Mark, text: impl Into<String>) -> Self {
        Self {
            results: vec![ReportLine::new(mark, text)],
            ..Self::default()
        }
    }

    /// Only results begin at the margin, so that the eye finds them.
    pub fn to_rows(&self) -> Vec<String> {
        let indent = |row: &String| format!("  {row}");
        let mut rows = Vec::new();
        for line in &self.lines {
            rows.extend(line.to_rows().iter().map(indent));
        }
        rows.extend(self.results.iter().flat_map(ReportLine::to_rows));
        rows.extend(self.next.iter().map(indent));
        rows
    }
}

/// Collects the values of equal keys, in the order in which the keys first appear.
pub fn group_by_key<K: PartialEq, V>(pairs: impl IntoIterator<Item = (K, V)>) -> Vec<(K, Vec<V>)> {
    let mut groups: Vec<(K, Vec<V>)> = Vec::new();
    for (key, value) in pairs {
        match groups.iter_mut().find(|(other, _)| *other == key) {
            Some((_, values)) => values.push(value),
            None => groups.push((key, vec![value])),
        }
    }
    groups
}

/// Merges equal lines about several subjects, such as plugins. Each line comes with its subject's
/// name. A merged line begins with these names, as in `a, b: TEXT`, unless it holds for all
/// subjects.
pub fn merge_lines(
    lines: impl IntoIterator<Item = (ReportLine, String)>,
    subject_count: usize,
) -> Vec<ReportLine> {
    let mut merged = Vec::new();
    for (mut line, mut names) in group_by_key(lines) {
        // One subject may have the same line several times in a row.
        names.dedup();
        if names.len() < subject_count {
            line.text = format!("{}: {}", crate::attention::join_names(&names), line.text);
        }
        merged.push(line);
    }
    merged
}
