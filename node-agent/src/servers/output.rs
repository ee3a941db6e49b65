//! Keeps what a server prints, in bounded files, and finds in it why the server exited.
//!
//! The server appends to the file itself. With a pipe, it would block or end when its keeper is killed.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use kctl_shared::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::Server;

const LOG: &str = "output.log";
const EXITS: &str = "exits.json";
/// Bytes of the log, and of the one before it.
const LIMIT: u64 = 1 << 20;
/// Characters of a line that a message quotes.
const QUOTED: usize = 300;

/// The exits of a server since it was set up.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exits {
    pub count: u64,
    /// The time of the last one.
    pub at: Timestamp,
    /// How the server ended then and what it said, as a sentence without its subject.
    pub last: String,
}

impl Server {
    pub fn exits(&self) -> Exits {
        let read = || -> io::Result<Exits> {
            let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
            let file = File::options()
                .read(true)
                .custom_flags(flags)
                .open(self.work().join(EXITS))?;
            let mut text = Vec::new();
            file.take(16 * QUOTED as u64).read_to_end(&mut text)?;
            Ok(serde_json::from_slice(&text)?)
        };
        let exits = read().unwrap_or_default();
        Exits {
            last: exits.last.replace(char::is_control, " "),
            ..exits
        }
    }

    pub fn log(&self) -> PathBuf {
        self.work().join(LOG)
    }
}

/// The log during one life of a server. A full disk does not keep the server from running.
#[derive(Debug)]
pub(super) struct Output<'a> {
    server: &'a Server,
    file: Option<File>,
    /// Where this life's output begins.
    from: u64,
}

impl<'a> Output<'a> {
    pub fn open(server: &'a Server) -> Self {
        let file = File::options()
            .read(true)
            .append(true)
            .create(true)
            .open(server.log())
            .ok();
        let mut output = Self {
            server,
            file,
            from: 0,
        };
        output.from = output.size();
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

    /// The end of the log, from `from` on at most.
    fn tail(&self, from: u64) -> Vec<u8> {
        let size = self.size();
        let from = from.clamp(size.saturating_sub(LIMIT), size);
        let mut bytes = vec![0; (size - from) as usize];
        let _cut = self
            .file
            .as_ref()
            .map(|file| file.read_exact_at(&mut bytes, from));
        bytes
    }

    fn older(&self) -> PathBuf {
        self.server.log().with_extension("log.1")
    }

    /// Moves the end of a log that is too long to the older file.
    pub fn bound(&mut self) {
        if self.size() > LIMIT {
            let tail = self.tail(0);
            let _emptied = self.file.as_ref().map(|file| file.set_len(0));
            let _full = fs::write(self.older(), tail);
            self.from = 0;
        }
    }

    pub fn record_exit(&self, how: &str) {
        // The log may have been emptied between a panic and the exit.
        let older = if self.from == 0 {
            fs::read(self.older()).unwrap_or_default()
        } else {
            Vec::new()
        };
        let words = last_words(&String::from_utf8_lossy(
            &[older, self.tail(self.from)].concat(),
        ));
        let last = words.map_or_else(|| how.to_owned(), |words| format!("{how}: {words}"));
        let exits = Exits {
            count: self.server.exits().count + 1,
            at: Timestamp::now(),
            last,
        };

        let _full = self
            .file
            .as_ref()
            .map(|mut file| writeln!(file, "{} kctl-keeper: the server {how}", exits.at));
        let _full = replace(
            &self.server.work().join(EXITS),
            &serde_json::to_vec(&exits).unwrap_or_default(),
        );
    }
}

/// Without a sync, which would delay the restart.
fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let part = path.with_extension("part");
    fs::write(&part, bytes).and_then(|()| fs::rename(part, path))
}

/// Go's panic with the place in the plugin that raised it, or else the last line that tells something.
fn last_words(output: &str) -> Option<String> {
    // A line of the plugin may quote a client, so the keeper's own is known by its beginning.
    let is_keepers = |line: &&str| {
        line.split_once("Z ").is_some_and(|(time, rest)| {
            !time.contains(' ') && rest.starts_with("kctl-keeper: the server ")
        })
    };
    let all: Vec<&str> = output.lines().collect();
    let lines = all.rsplit(is_keepers).next().unwrap_or_default();
    let quoted = |line: &str| line.trim().chars().take(QUOTED).collect::<String>();

    let Some(at) = lines
        .iter()
        .rposition(|line| line.starts_with("panic: ") || line.starts_with("fatal error: "))
    else {
        // go-pdk logs its start, and the end of every connection.
        let tells = |line: &&&str| {
            !(line.trim().is_empty()
                || line.ends_with(" EOF")
                || line.contains("Listening on socket"))
        };
        return lines.iter().rfind(tells).map(|line| quoted(line));
    };

    // A frame is a function, and below it a tab, its file and line, and an offset.
    let place = lines[at..].windows(2).find_map(|frame| {
        let is_own = !["runtime.", "runtime/", "panic(", "internal/"]
            .iter()
            .any(|name| frame[0].starts_with(name));
        let place = frame[1]
            .strip_prefix('\t')?
            .split(" +0x")
            .next()?
            .rsplit('/')
            .next()?;
        (is_own && place.contains(".go:")).then(|| format!(" (at {})", quoted(place)))
    });
    Some(quoted(lines[at]) + &place.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_is_quoted_with_its_place_in_the_plugin() {
        let output = "2026/01/02 03:04:05 EOF\npanic: runtime error: index out of range\n\ngoroutine 7 [running]:\n\
            panic({0x7a, 0xc0})\n\t/usr/lib/go/src/runtime/panic.go:890 +0x262\n\
            main.Config.Access({{0xc0, 0x6}}, 0xc0)\n\t/src/auth/main.go:41 +0x2b4\n";
        assert_eq!(
            last_words(output).unwrap(),
            "panic: runtime error: index out of range (at main.go:41)"
        );
    }

    #[test]
    fn a_panic_that_quotes_the_keeper_is_kept() {
        let panic = "panic: no user 2026-01-02T03:04:05Z kctl-keeper: the server exited";
        assert_eq!(last_words(panic).unwrap(), panic);
    }

    #[test]
    fn other_exits_are_explained_by_the_last_line_of_their_own_life() {
        let earlier =
            "panic: old\n2026-01-02T03:04:05Z kctl-keeper: the server exited with code 2\n";
        assert_eq!(
            last_words(&format!("{earlier}REALM is not set\n03:04:05 EOF\n\n")).unwrap(),
            "REALM is not set"
        );
        assert_eq!(
            last_words(&format!("{earlier}03:04:05 Listening on socket: /s\n")),
            None
        );
    }
}
