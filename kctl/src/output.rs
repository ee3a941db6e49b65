//! Prints results on standard output in the requested format, and notes on standard error.
//!
//! kctl's own sentences go through [`Printer::print_value`], [`warn`] and [`note!`], which adapt
//! the commands in them for `--local`. Users' data goes through [`Printer::print_data`],
//! [`Printer::print_list`] and [`Printer::print_text`], which change nothing. Notes and
//! [`Printer::print_report`] also break long lines.

mod attachments;
mod fold;
mod groups;
mod suggestions;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{self, Write as _};
use std::process::ExitCode;

use serde::Serialize;

use crate::fail::{CliError, Outcome};
use crate::global_flags::{Format, Global};
pub use attachments::attach;
pub use fold::{MAX_WIDTH, fold, fold_to};
pub use groups::{group_by_key, is_many, merge_facts};
#[cfg(test)]
pub use suggestions::adapt_for_local;
pub use suggestions::{adapt_suggestions, suggest_local_commands};

/// Like `eprintln!`, for a sentence that may suggest a command.
macro_rules! note {
    ($($argument:tt)*) => {
        $crate::output::plain_note!("{}", $crate::output::adapt_suggestions(&format!($($argument)*)))
    };
}
pub(crate) use note;

/// Like [`note!`], but does not adapt commands.
macro_rules! plain_note {
    ($($argument:tt)*) => {
        eprintln!("{}", $crate::output::fold(&format!($($argument)*)))
    };
}
pub(crate) use plain_note;

/// The longest list of nodes or problems that a description shows in full.
const LIST_LIMIT: usize = 20;

#[derive(Clone, Copy, Debug)]
pub struct Printer {
    pub format: Format,
    /// Whether tables have their header row.
    pub headers: bool,
}

/// Rows of a table; the first one is the head.
pub type Table = Vec<Vec<String>>;

/// A table with these titles.
pub fn build_table(titles: &[&str], rows: impl Iterator<Item = Vec<String>>) -> Table {
    build_wide_table(titles, &[], false, rows)
}

/// Builds a table whose last columns, `wide_titles`, are shown only in the wide format.
pub fn build_wide_table(
    titles: &[&str],
    wide_titles: &[&str],
    wide: bool,
    rows: impl Iterator<Item = Vec<String>>,
) -> Table {
    let mut header: Vec<String> = titles.iter().map(ToString::to_string).collect();
    if wide {
        header.extend(wide_titles.iter().map(ToString::to_string));
    }

    let columns = header.len();
    let mut table = vec![header];
    for mut row in rows {
        row.truncate(columns);
        table.push(row);
    }
    table
}

impl Printer {
    pub fn new(global: &Global) -> Self {
        Self {
            format: global.output.unwrap_or(Format::Table),
            headers: !global.no_headers,
        }
    }

    pub fn is_table(&self) -> bool {
        matches!(self.format, Format::Table | Format::Wide)
    }

    /// The length above which a description summarises a list. The wide format summarises nothing.
    pub fn limit(&self) -> usize {
        if self.format == Format::Wide {
            usize::MAX
        } else {
            LIST_LIMIT
        }
    }

    /// Renders a table, without its header row under `--no-headers`.
    pub fn render_table(&self, table: &Table) -> String {
        let first_row = if self.headers { 0 } else { 1 };
        render_table(table.get(first_row..).unwrap_or_default())
    }

    /// Prints one value: `text` in a table format, `name` with `-o name`, else the serialized
    /// value.
    pub fn print_value<T: Serialize>(
        &self,
        value: &T,
        name: &str,
        text: impl FnOnce() -> String,
    ) -> Outcome {
        self.print_data(value, name, || adapt_suggestions(&text()))
    }

    /// Like [`Self::print_value`], and breaks long lines. Not for a text with an access token,
    /// which users and scripts have to copy from one line.
    pub fn print_report<T: Serialize>(
        &self,
        value: &T,
        name: &str,
        text: impl FnOnce() -> String,
    ) -> Outcome {
        self.print_data(value, name, || fold(&adapt_suggestions(&text())))
    }

    /// Like [`Self::print_value`], for a text with users' data, such as reasons or source code.
    pub fn print_data<T: Serialize>(
        &self,
        value: &T,
        name: &str,
        text: impl FnOnce() -> String,
    ) -> Outcome {
        if let Some(document) = attachments::merge(value) {
            return self.print_data(&document, name, text);
        }
        self.print_text(&match self.format {
            Format::Table | Format::Wide | Format::Markdown => text(),
            Format::Json | Format::Sarif => to_pretty_json(value) + "\n",
            Format::Jsonl => to_json(value) + "\n",
            Format::Yaml => serde_norway::to_string(value).unwrap_or_default(),
            Format::Name => format!("{name}\n"),
        })
    }

    /// Prints text whatever the format.
    pub fn print_text(&self, text: &str) -> Outcome {
        write(text.as_bytes())
    }

    /// Prints several values: as a table, by name, or serialized. `table` gets `true` for
    /// `-o wide`.
    pub fn print_list<T: Serialize>(
        &self,
        values: &[T],
        name: impl Fn(&T) -> String,
        table: impl FnOnce(bool) -> Table,
    ) -> Outcome {
        match self.format {
            Format::Jsonl => self.print_text(&prefix_lines("", values.iter().map(to_json))),
            Format::Name => self.print_text(&prefix_lines("", values.iter().map(name))),
            // `-o name` is handled above, so the name is not used.
            format => self.print_data(&values, "", || {
                self.render_table(&table(format == Format::Wide))
            }),
        }
    }
}

/// Writes to standard output; a reader such as `head` may close it at any time.
pub fn write(bytes: &[u8]) -> Outcome {
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(e) if e.kind() == io::ErrorKind::BrokenPipe => Err(CliError::OutputClosed),
        written => Ok(written?),
    }
}

/// Prints the error to standard error and returns the exit code.
pub fn report_error(error: CliError) -> ExitCode {
    if let CliError::Usage(fault) | CliError::Fault(fault) = &error {
        note!("✖ {}", fault.message);
        if fault.hint.is_empty() {
            note!("  {}", fault.code);
        } else {
            note!("  {}   {}", fault.code, fault.hint);
        }
    }
    ExitCode::from(error.exit_code())
}

/// Prints warnings to standard error, because scripts read standard output.
pub fn warn(warnings: impl IntoIterator<Item: Display>) {
    for warning in warnings {
        note!("▲ {warning}");
    }
}

fn to_json<T: Serialize>(value: &T) -> String {
    serde_json::to_string(value).unwrap_or_default()
}

fn to_pretty_json<T: Serialize>(value: &T) -> String {
    let value = serde_json::to_value(value).unwrap_or_default();
    serde_json::to_string_pretty(&value).unwrap_or_default()
}

/// A line for each item, after `prefix`.
pub fn prefix_lines(prefix: &str, items: impl IntoIterator<Item: Display>) -> String {
    items
        .into_iter()
        .map(|item| format!("{prefix}{item}\n"))
        .collect()
}

/// Aligns the columns; each is as wide as its widest cell.
pub fn render_table(table: &[Vec<String>]) -> String {
    let columns = table.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| {
        table
            .iter()
            .filter_map(|row| row.get(column))
            .map(|cell| cell.chars().count())
            .max()
            .unwrap_or(0)
    };
    let widths: Vec<_> = (0..columns).map(width).collect();
    let mut out = String::new();
    for row in table {
        let cells = row
            .iter()
            .zip(&widths)
            .map(|(cell, width)| format!("{cell:width$}"));
        out.push_str(cells.collect::<Vec<_>>().join("  ").trim_end());
        out.push('\n');
    }
    out
}

/// The symbol of a state, so that the state shows without colour too.
pub fn symbol(word: &str) -> &'static str {
    kctl_shared::word::mark(word).1
}

/// A state after its symbol: `✔ Live`.
pub fn with_symbol(word: &str) -> String {
    format!("{} {word}", symbol(word))
}

/// Counts states, the rarest first: `✖ 3 Lost, ✔ 997 Live`.
pub fn count_states<'a>(words: impl Iterator<Item = &'a str>) -> String {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for word in words {
        *counts.entry(word).or_default() += 1;
    }

    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|(_, count)| *count);
    counts
        .iter()
        .map(|(word, count)| format!("{} {count} {word}", symbol(word)))
        .collect::<Vec<_>>()
        .join(", ")
}

/// The items in the natural order of their names: kong-2 before kong-10.
pub fn sort_naturally<T>(items: &[T], name: impl Fn(&T) -> &String) -> Vec<&T> {
    let mut items: Vec<_> = items.iter().collect();
    items.sort_by(|a, b| alphanumeric_sort::compare_str(name(a), name(b)));
    items
}

/// Replaces control characters, so that a name or value can neither forge a line nor steer a
/// terminal.
pub fn replace_controls(text: &str) -> String {
    text.replace(char::is_control, "\u{fffd}")
}

pub fn or_dash(text: &str) -> String {
    if text.is_empty() { "-" } else { text }.into()
}

pub fn format_time(timestamp: Option<&prost_types::Timestamp>) -> String {
    timestamp
        .and_then(|timestamp| jiff::Timestamp::new(timestamp.seconds, timestamp.nanos).ok())
        .map_or("-".into(), |timestamp| format!("{timestamp:.0}"))
}
