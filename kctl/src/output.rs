//! Prints results on standard output in the requested format.

use std::io::{self, Write as _};

use serde::Serialize;
use serde_json::Value;

use crate::cli::{Format, Global};
use crate::fail::{CliError, Outcome};

#[derive(Clone, Copy, Debug)]
pub struct Printer {
    pub format: Format,
}

/// Rows of a table; the first one is the head.
pub type Table = Vec<Vec<String>>;

impl Printer {
    pub fn new(global: &Global) -> Self {
        Self { format: global.output.unwrap_or(Format::Table) }
    }

    pub fn is_table(&self) -> bool {
        matches!(self.format, Format::Table | Format::Wide)
    }

    /// Prints one value: as `text` in a table format, else serialized.
    pub fn one<T: Serialize>(&self, value: &T, name: &str, text: impl FnOnce() -> String) -> Outcome {
        self.text(&match self.format {
            Format::Table | Format::Wide => text(),
            Format::Json | Format::Sarif => pretty(value) + "\n",
            Format::Jsonl => json(value) + "\n",
            Format::Yaml => serde_norway::to_string(value).unwrap_or_default(),
            Format::Name => format!("{name}\n"),
        })
    }

    /// Prints text whatever the format.
    pub fn text(&self, text: &str) -> Outcome {
        write(text.as_bytes())
    }

    /// Prints several values: as a table, or serialized.
    pub fn many<T: Serialize>(
        &self,
        values: &[T],
        name: impl Fn(&T) -> String,
        table: impl FnOnce(bool) -> Table,
    ) -> Outcome {
        let line = |text: String| text + "\n";
        self.text(&match self.format {
            Format::Table => render(&table(false)),
            Format::Wide => render(&table(true)),
            Format::Json | Format::Sarif => pretty(&values) + "\n",
            Format::Yaml => serde_norway::to_string(&values).unwrap_or_default(),
            Format::Jsonl => values.iter().map(json).map(line).collect(),
            Format::Name => values.iter().map(name).map(line).collect(),
        })
    }
}

/// Writes to standard output; a reader such as `head` may close it at any time.
pub fn write(bytes: &[u8]) -> Outcome {
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(e) if e.kind() == io::ErrorKind::BrokenPipe => Err(CliError::Unread),
        written => Ok(written?),
    }
}

fn json<T: Serialize>(value: &T) -> String {
    serde_json::to_string(value).unwrap_or_default()
}

fn pretty<T: Serialize>(value: &T) -> String {
    let value: Value = serde_json::to_value(value).unwrap_or_default();
    serde_json::to_string_pretty(&value).unwrap_or_default()
}

/// Aligns the columns; each is as wide as its widest cell.
pub fn render(table: &Table) -> String {
    let columns = table.iter().map(Vec::len).max().unwrap_or(0);
    let width =
        |c: usize| table.iter().filter_map(|r| r.get(c)).map(|t| t.chars().count()).max().unwrap_or(0);
    let widths: Vec<_> = (0..columns).map(width).collect();
    let mut out = String::new();
    for row in table {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}"));
        out.push_str(cells.collect::<Vec<_>>().join("  ").trim_end());
        out.push('\n');
    }
    out
}

/// The symbol of a state, so that the state shows without colour too.
pub fn symbol(word: &str) -> &'static str {
    kctl_shared::word::mark(word).1
}

pub fn time(t: Option<&prost_types::Timestamp>) -> String {
    t.and_then(|t| jiff::Timestamp::new(t.seconds, t.nanos).ok()).map_or("-".into(), |t| format!("{t:.0}"))
}
