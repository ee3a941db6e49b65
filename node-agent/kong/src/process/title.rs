//! Reads the titles of processes, as `ps` shows them, and finds processes by their title.
//!
//! While Kong is down, each poll searches all processes of the machine. So this makes as few system
//! calls as it can.

use std::fs::{self, File};
use std::io::Read as _;

use procfs::process::Process;

/// Enough for one read of a usual title.
const USUAL_TITLE_BYTES: usize = 512;
/// The kernel's limit for the arguments of a process is lower.
const MAX_TITLE_BYTES: u64 = 8 << 20;

/// The words of a process's command line, joined by spaces. Empty if they cannot be read.
pub(super) fn title(process: &Process) -> String {
    let Ok(file) = process.open_relative("cmdline") else {
        return String::new();
    };
    let mut text = String::with_capacity(USUAL_TITLE_BYTES);
    // With `take`, the standard library does not ask for the file's size, which /proc gives as 0.
    if file
        .take(MAX_TITLE_BYTES)
        .read_to_string(&mut text)
        .is_err()
    {
        return String::new();
    }
    // nginx pads its title with NUL bytes.
    let words: Vec<&str> = text.split('\0').filter(|word| !word.is_empty()).collect();
    words.join(" ")
}

/// All processes whose first argument begins with `start`.
pub(super) fn find_by_title(start: &'static str) -> impl Iterator<Item = Process> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(move |entry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        if title_starts_with(pid, start) {
            Process::new(pid).ok()
        } else {
            None
        }
    })
}

fn title_starts_with(pid: i32, start: &str) -> bool {
    let mut head = vec![0; start.len()];
    let read =
        File::open(format!("/proc/{pid}/cmdline")).and_then(|mut file| file.read_exact(&mut head));
    read.is_ok() && head == start.as_bytes()
}
