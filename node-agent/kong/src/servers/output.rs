//! Keeps the output of a plugin server in a rotated log, and finds in it why the server exited.
//!
//! The server appends to the file itself. With a pipe, it would block or end when its keeper, the
//! process that restarts it, is killed.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use kctl_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::ReleaseServer;
use crate::secrets::{last_reading, mask_words_of};

const LOG_FILE: &str = "output.log";
const EXITS_FILE: &str = "exits.json";
/// The log is rotated at this size. One older file of at most this size stays.
const MAX_LOG_BYTES: u64 = 1 << 20;
/// Characters of a line that a message quotes.
const MAX_QUOTED_CHARS: usize = 300;
/// The most bytes that are read of the file of exits, which the server's user can write.
const MAX_EXITS_BYTES: u64 = 16 * MAX_QUOTED_CHARS as u64;
/// Stack frames of Go's runtime begin with one of these.
const RUNTIME_FRAMES: [&str; 4] = ["runtime.", "runtime/", "panic(", "internal/"];

/// The exits of a server since it was set up.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exits {
    pub count: u64,
    /// The time of the last one.
    pub at: Timestamp,
    /// The reason for the last one, such as `exited with code 2: panic: …`.
    last: String,
}

impl ReleaseServer {
    pub fn exits(&self) -> Exits {
        // The file is missing until the first exit.
        self.read_exits().unwrap_or_default()
    }

    /// The masked reason for the last exit.
    pub fn describe_exit(&self) -> String {
        let text = self.exits().last.into();
        let log = "in the server's output on the node";
        let cause = mask_words_of(self.plugin.as_str(), &text, last_reading().as_ref(), log);
        // The server's user can write this text, and it ends up in messages.
        cause.replace(char::is_control, " ")
    }

    fn read_exits(&self) -> io::Result<Exits> {
        // The server's user may have replaced the file with a link or a pipe.
        let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
        let file = File::options()
            .read(true)
            .custom_flags(flags)
            .open(self.work_dir().join(EXITS_FILE))?;
        let mut text = Vec::new();
        file.take(MAX_EXITS_BYTES).read_to_end(&mut text)?;
        Ok(serde_json::from_slice(&text)?)
    }

    pub fn log(&self) -> PathBuf {
        self.work_dir().join(LOG_FILE)
    }
}

/// The log during one run of a server. All errors are ignored, so that a full disk does not keep
/// the server from running.
#[derive(Debug)]
pub(super) struct Output<'a> {
    server: &'a ReleaseServer,
    file: Option<File>,
    /// The offset at which this run's output begins. A rotation sets it to 0.
    run_start: u64,
}

impl<'a> Output<'a> {
    pub fn open(server: &'a ReleaseServer) -> Self {
        let file = File::options()
            .read(true)
            .append(true)
            .create(true)
            .open(server.log())
            .ok();
        let mut output = Self {
            server,
            file,
            run_start: 0,
        };
        output.run_start = output.size();
        output
    }

    pub fn stream(&self) -> Stdio {
        self.file
            .as_ref()
            .and_then(|file| file.try_clone().ok())
            .map_or_else(Stdio::null, Stdio::from)
    }

    fn size(&self) -> u64 {
        self.file
            .as_ref()
            .and_then(|file| file.metadata().ok())
            .map_or(0, |metadata| metadata.len())
    }

    /// Reads the log from the offset `from` on, but no more than its last [`MAX_LOG_BYTES`] bytes.
    fn tail(&self, from: u64) -> Vec<u8> {
        let size = self.size();
        let from = from.clamp(size.saturating_sub(MAX_LOG_BYTES), size);
        let mut bytes = vec![0; (size - from) as usize];
        if let Some(file) = &self.file {
            let _ = file.read_exact_at(&mut bytes, from);
        }
        bytes
    }

    fn rotated_log(&self) -> PathBuf {
        self.server.log().with_extension("log.1")
    }

    /// Empties a log that is too long, and keeps its last [`MAX_LOG_BYTES`] as the older file. A
    /// rename would not do, because the server keeps the log open.
    pub fn rotate_if_full(&mut self) {
        if self.size() > MAX_LOG_BYTES {
            let tail = self.tail(0);
            if let Some(file) = &self.file {
                let _ = file.set_len(0);
            }
            let _ = fs::write(self.rotated_log(), tail);
            self.run_start = 0;
        }
    }

    /// Reads the output of this run. After a rotation, it begins in the older file, and the result
    /// may include earlier runs.
    fn read_run(&self) -> Vec<u8> {
        let may_have_rotated = self.run_start == 0;
        let mut output = if may_have_rotated {
            fs::read(self.rotated_log()).unwrap_or_default()
        } else {
            Vec::new()
        };
        output.extend(self.tail(self.run_start));
        output
    }

    /// Counts an exit, and stores `how` the server ended together with its last output.
    pub fn record_exit(&self, how: &str) {
        let output = self.read_run();
        let last = match find_exit_cause(&String::from_utf8_lossy(&output)) {
            Some(cause) => format!("{how}: {cause}"),
            None => how.to_owned(),
        };
        let exits = Exits {
            count: self.server.exits().count + 1,
            at: Timestamp::steady(),
            last,
        };

        if let Some(mut file) = self.file.as_ref() {
            let _ = writeln!(file, "{} kctl-keeper: the server {how}", exits.at);
        }
        let _ = replace(
            &self.server.work_dir().join(EXITS_FILE),
            &serde_json::to_vec(&exits).unwrap_or_default(),
        );
    }
}

/// Replaces a file without a sync, which would delay the restart.
fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let part = path.with_extension("part");
    fs::write(&part, bytes).and_then(|()| fs::rename(part, path))
}

/// Finds why the last run ended: Go's panic with its place in the plugin, or else the last line
/// that is no routine message.
fn find_exit_cause(output: &str) -> Option<String> {
    let all_lines: Vec<&str> = output.lines().collect();
    let last_run = all_lines
        .rsplit(|line| is_exit_marker(line))
        .next()
        .unwrap_or_default();

    let panic_index = last_run
        .iter()
        .rposition(|line| line.starts_with("panic: ") || line.starts_with("fatal error: "));
    let Some(panic_index) = panic_index else {
        return last_run
            .iter()
            .rfind(|line| !is_routine(line))
            .map(|line| shorten(line));
    };

    let mut cause = shorten(last_run[panic_index]);
    if let Some(place) = find_plugin_frame(&last_run[panic_index..]) {
        cause += &format!(" (at {})", shorten(place));
    }
    Some(cause)
}

/// Whether the keeper wrote this line at the end of a run. A line of the plugin may quote a client,
/// so the whole beginning has to match.
fn is_exit_marker(line: &str) -> bool {
    // The line begins with a time such as `2026-01-02T03:04:05Z`.
    line.split_once("Z ").is_some_and(|(time, rest)| {
        !time.contains(' ') && rest.starts_with("kctl-keeper: the server ")
    })
}

/// go-pdk logs its start, and the end of every connection.
fn is_routine(line: &str) -> bool {
    line.trim().is_empty() || line.ends_with(" EOF") || line.contains("Listening on socket")
}

/// Finds `FILE.go:LINE` of the first frame of a stack trace that is not in Go's runtime.
/// Each frame has two lines, the second of which begins with a tab:
///
/// ```text
/// main.Config.Access({{0xc0, 0x6}}, 0xc0)
///     /src/auth/main.go:41 +0x2b4
/// ```
fn find_plugin_frame<'a>(trace: &[&'a str]) -> Option<&'a str> {
    let line_pairs = trace.iter().zip(trace.iter().skip(1));
    line_pairs
        .filter(|(function, _)| !is_in_runtime(function))
        .find_map(|(_, &location)| parse_file_and_line(location))
}

fn is_in_runtime(function: &str) -> bool {
    RUNTIME_FRAMES
        .iter()
        .any(|prefix| function.starts_with(prefix))
}

fn parse_file_and_line(location: &str) -> Option<&str> {
    let path = location.strip_prefix('\t')?.split(" +0x").next()?;
    let place = path.rsplit('/').next()?;
    place.contains(".go:").then_some(place)
}

/// Cuts between words, because a secret that is cut short could not be masked.
fn shorten(line: &str) -> String {
    let short: String = line.trim().chars().take(MAX_QUOTED_CHARS).collect();
    match short.rsplit_once(' ') {
        Some((words, _)) if short != line.trim() => words.to_owned(),
        _ => short,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_is_quoted_with_its_place_in_the_plugin() {
        let output = "2026/01/02 03:04:05 EOF\n\
             panic: runtime error: index out of range\n\n\
             goroutine 7 [running]:\n\
             panic({0x7a, 0xc0})\n\
             \t/usr/lib/go/src/runtime/panic.go:890 +0x262\n\
             main.Config.Access({{0xc0, 0x6}}, 0xc0)\n\
             \t/src/auth/main.go:41 +0x2b4\n";
        assert_eq!(
            find_exit_cause(output).unwrap(),
            "panic: runtime error: index out of range (at main.go:41)"
        );
    }

    #[test]
    fn a_panic_that_quotes_the_keeper_is_kept() {
        let panic = "panic: no user 2026-01-02T03:04:05Z kctl-keeper: the server exited";
        assert_eq!(find_exit_cause(panic).unwrap(), panic);
    }

    #[test]
    fn other_exits_are_explained_by_the_last_line_of_their_own_run() {
        let earlier =
            "panic: old\n2026-01-02T03:04:05Z kctl-keeper: the server exited with code 2\n";
        assert_eq!(
            find_exit_cause(&format!("{earlier}REALM is not set\n03:04:05 EOF\n\n")).unwrap(),
            "REALM is not set"
        );
        assert_eq!(
            find_exit_cause(&format!("{earlier}03:04:05 Listening on socket: /s\n")),
            None
        );
    }
}
