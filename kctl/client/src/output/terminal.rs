//! Writes to standard error, and keeps the status line: one line of progress, which the next
//! output erases.

use std::io::{self, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};

use console::Term;

use super::fold::fold;
use super::replace_controls;

const ERASE_LINE: &str = "\r\x1b[2K";

/// Global like the output streams: a process runs one command.
static HAS_STATUS_LINE: AtomicBool = AtomicBool::new(false);

/// `None` unless the stream is a terminal that knows its width.
pub fn measure_width(stream: &Term) -> Option<usize> {
    stream.size_checked().map(|(_, columns)| columns.into())
}

pub fn can_show_status() -> bool {
    !console::is_dumb() && measure_width(&Term::stderr()).is_some()
}

pub fn show_status(text: &str) {
    if can_show_status()
        && let Some(width) = measure_width(&Term::stderr())
    {
        // A line that wraps could not be erased.
        let line = format!(
            "… {}",
            replace_controls(text.lines().next().unwrap_or_default())
        );
        write(&(ERASE_LINE.to_owned() + &console::truncate_str(&line, width - 1, "…")));
        HAS_STATUS_LINE.store(true, Ordering::Relaxed);
    }
}

pub fn erase_status() {
    if HAS_STATUS_LINE.swap(false, Ordering::Relaxed) {
        write(ERASE_LINE);
    }
}

/// Like `eprint!`, and fits the text to the terminal.
pub fn print_to_stderr(text: &str) {
    if !text.is_empty() {
        erase_status();
        write(&fold(text, measure_width(&Term::stderr())));
    }
}

fn write(text: &str) {
    // A closed standard error must not end a command in the middle of a change.
    let _closed = io::stderr().write_all(text.as_bytes());
}
