//! Prints results on standard output in the requested format, and notes on standard error.
//!
//! kctl's own sentences go through [`Printer::print_value`], [`warn`] and [`note!`]. These adapt
//! the commands that a sentence suggests: they add `--local` where needed, and name a change by its
//! number. Users' data goes through [`Printer::print_data`] and [`Printer::print_list`], which do
//! not. All of these wrap lines to fit a terminal; [`Printer::print_text`] changes nothing.

mod attachments;
mod fold;

mod suggestions;
mod table;
pub mod terminal;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{self, Write as _};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use console::Term;
use kctl_protocol::attention::MAX_NAMED;
use kctl_protocol::proto::v1::OperationView;
use kctl_protocol::report::{Report, ReportDetail};
use serde::Serialize;

use crate::global_flags::{Global, OutputFormat};
use crate::{CliError, CommandOutcome};
pub use attachments::attach;

pub use kctl_protocol::report::group_by_key;
pub use suggestions::{adapt_for_local, adapt_suggestions, suggest_local_commands};
pub use table::render_table;
pub use terminal::print_to_stderr;

/// Like `eprintln!`, for a sentence that may suggest a command.
#[macro_export]
macro_rules! note {
    ($($argument:tt)*) => {
        $crate::plain_note!("{}", $crate::output::adapt_suggestions(&format!($($argument)*)))
    };
}

/// Like [`note!`], but does not adapt commands.
#[macro_export]
macro_rules! plain_note {
    ($($argument:tt)*) => {
        $crate::output::print_to_stderr(&(format!($($argument)*) + "\n"))
    };
}

/// Whether `-v` was given. Global like the output streams: a process runs one command.
static IS_VERBOSE: AtomicBool = AtomicBool::new(false);

pub fn set_verbose(is_verbose: bool) {
    IS_VERBOSE.store(is_verbose, Ordering::Relaxed);
}

pub fn detail() -> ReportDetail {
    if IS_VERBOSE.load(Ordering::Relaxed) {
        ReportDetail::Full
    } else {
        ReportDetail::Brief
    }
}

/// Prints a step that went well, if the user has asked for details.
pub fn show_detail(text: &str) {
    if detail() == ReportDetail::Full {
        plain_note!("{text}");
    }
}

/// The text of a report on a terminal. Its lines may have users' text.
pub fn render(report: &Report) -> String {
    join_lines(&report.to_rows())
}

/// Prints what `--detach` prints: the number of the operation's change, or `value` for scripts.
pub fn print_started<T: Serialize>(
    printer: &Printer,
    value: &T,
    operation: &OperationView,
) -> CommandOutcome {
    let number = operation.label().to_argument();
    printer.print_value(value, &number, || format!("{number}\n"))
}

/// Prints a report to standard error.
pub fn show_report(report: &Report) {
    print_to_stderr(&adapt_suggestions(&render(report)));
}

/// Joins lines that may have users' text.
pub fn join_lines(lines: &[String]) -> String {
    prefix_lines("", lines.iter().map(|line| replace_controls(line)))
}

/// The longest list of nodes or problems that a description shows in full.
const LIST_LIMIT: usize = 20;

#[derive(Clone, Copy, Debug)]
pub struct Printer {
    pub format: OutputFormat,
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
            format: global.output.unwrap_or(OutputFormat::Table),
            headers: !global.no_headers,
        }
    }

    pub fn is_table(&self) -> bool {
        matches!(self.format, OutputFormat::Table | OutputFormat::Wide)
    }

    /// Whether descriptions list every item, instead of summarising long lists.
    pub fn is_whole(&self) -> bool {
        self.format == OutputFormat::Wide || detail() == ReportDetail::Full
    }

    /// The length above which a description summarises a list.
    pub fn limit(&self) -> usize {
        if self.is_whole() {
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
    ) -> CommandOutcome {
        self.print_data(value, name, || adapt_suggestions(&text()))
    }

    /// Like [`Self::print_value`], for a text with users' data, such as reasons.
    pub fn print_data<T: Serialize>(
        &self,
        value: &T,
        name: &str,
        text: impl FnOnce() -> String,
    ) -> CommandOutcome {
        // `merge` consumes the fields that [`attach`] has queued, so this recurses only once.
        if let Some(document) = attachments::merge(value) {
            return self.print_data(&document, name, text);
        }
        self.print_text(&match self.format {
            OutputFormat::Table | OutputFormat::Wide => return print_folded(&text()),
            OutputFormat::Markdown => text(),
            OutputFormat::Json | OutputFormat::Sarif => to_pretty_json(value) + "\n",
            OutputFormat::Jsonl => to_json(value) + "\n",
            OutputFormat::Yaml => to_yaml(value),
            OutputFormat::Name => format!("{name}\n"),
        })
    }

    /// Prints text whatever the format.
    pub fn print_text(&self, text: &str) -> CommandOutcome {
        write(text.as_bytes())
    }

    /// Prints several values: as a table, by name, or serialized. `table` gets `true` for
    /// `-o wide`.
    pub fn print_list<T: Serialize>(
        &self,
        values: &[T],
        name: impl Fn(&T) -> String,
        table: impl FnOnce(bool) -> Table,
    ) -> CommandOutcome {
        match self.format {
            OutputFormat::Jsonl => self.print_text(&prefix_lines("", values.iter().map(to_json))),
            OutputFormat::Name => self.print_text(&prefix_lines("", values.iter().map(name))),
            // `-o name` is handled above, so the name is not used.
            format => self.print_data(&values, "", || {
                self.render_table(&table(format == OutputFormat::Wide))
            }),
        }
    }
}

/// Prints text for people to standard output.
pub fn print_folded(text: &str) -> CommandOutcome {
    write(fold::fold(text, terminal::measure_width(&Term::stdout())).as_bytes())
}

/// Writes to standard output; a reader such as `head` may close it at any time.
pub fn write(bytes: &[u8]) -> CommandOutcome {
    terminal::erase_status();
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(e) if e.kind() == io::ErrorKind::BrokenPipe => Err(CliError::OutputClosed),
        written => Ok(written?),
    }
}

/// The advice that [`report_error`] prints as the last line of a failed change. If several steps
/// fail, that of the last one stays.
static NEXT_COMMAND: Mutex<Option<String>> = Mutex::new(None);

pub fn set_next_command(advice: Option<String>) {
    *NEXT_COMMAND.lock().unwrap_or_else(PoisonError::into_inner) = advice;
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
    if matches!(error, CliError::OperationFailed)
        && let Some(advice) = NEXT_COMMAND
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take()
    {
        note!("  {advice}");
    }
    ExitCode::from(error.exit_code())
}

/// Prints warnings to standard error, because scripts read standard output.
pub fn warn(warnings: impl IntoIterator<Item: Display>) {
    for warning in warnings {
        note!("▲ {warning}");
    }
}

fn to_yaml<T: Serialize>(value: &T) -> String {
    // With a JSON value between, the executable has the YAML serializer for one type only.
    let value = serde_json::to_value(value).unwrap_or_default();
    let options = serde_saphyr::ser_options! { folded_wrap_chars: usize::MAX };
    serde_saphyr::to_string_with_options(&value, options).unwrap_or_default()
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

/// The symbol of a state, so that the state shows without colour too.
pub fn symbol(word: &str) -> &'static str {
    let (_, symbol) = kctl_protocol::word::mark(word);
    symbol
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

/// Whether so many items get a summary instead of lines of their own.
pub fn is_many(count: usize) -> bool {
    count > MAX_NAMED
}

pub fn or_dash(text: &str) -> String {
    if text.is_empty() { "-" } else { text }.into()
}

/// How long ago, in the largest whole unit: `45s`, `11m`, `3h`, `2d`.
pub fn format_age(timestamp: Option<&prost_types::Timestamp>) -> String {
    let Some(timestamp) = timestamp else {
        return "-".into();
    };
    match (jiff::Timestamp::now().as_second() - timestamp.seconds).max(0) {
        seconds @ ..60 => format!("{seconds}s"),
        seconds @ ..3_600 => format!("{}m", seconds / 60),
        seconds @ ..86_400 => format!("{}h", seconds / 3_600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

pub fn format_time(timestamp: Option<&prost_types::Timestamp>) -> String {
    timestamp
        .and_then(|timestamp| jiff::Timestamp::new(timestamp.seconds, timestamp.nanos).ok())
        .map_or("-".into(), |timestamp| format!("{timestamp:.0}"))
}
