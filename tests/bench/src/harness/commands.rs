//! Records when each Kong command runs, no matter which process starts it.
//!
//! 1. [`RecordingKong::new`] links this executable into a directory under the name `kong`.
//! 2. Called by that name, it runs the real Kong and appends a line to a record file. The line has
//!    the start, the end and the arguments, separated by tabs.
//! 3. [`RecordingKong::take_commands`] reads and clears the record.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Name of the link to this executable. Files beside it hold the real Kong's path and the record.
const LINK_NAME: &str = "kong";
const REAL_KONG_FILE: &str = "real";
const RECORD_FILE: &str = "record";

/// The time since boot, which is the same for all processes.
pub fn now() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    Duration::new(
        now.tv_sec.try_into().unwrap_or_default(),
        now.tv_nsec.try_into().unwrap_or_default(),
    )
}

/// The purpose of a Kong command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// `kong prepare` in a temporary prefix.
    ScratchPrepare,
    /// `kong config parse`.
    Parse,
    Start,
    /// `kong prepare` in the node's own prefix.
    Prepare,
    Reload,
    Other,
}

/// A Kong command that ran, with its times.
#[derive(Clone, Copy, Debug)]
pub struct TimedCommand {
    pub kind: Kind,
    pub start: Duration,
    pub end: Duration,
}

/// A Kong whose commands are recorded.
#[derive(Debug)]
pub struct RecordingKong {
    dir: PathBuf,
    /// The node's own prefix. Commands for other prefixes only test something.
    prefix: PathBuf,
}

impl RecordingKong {
    pub fn new(kong: &Path, dir: PathBuf, prefix: PathBuf) -> Self {
        fs::create_dir(&dir).unwrap();
        fs::write(
            dir.join(REAL_KONG_FILE),
            kong.as_os_str().as_encoded_bytes(),
        )
        .unwrap();
        // No symbolic link: a program that resolves it would run this executable under its own
        // name.
        let executable = std::env::current_exe().unwrap();
        fs::hard_link(&executable, dir.join(LINK_NAME))
            .or_else(|_| fs::copy(&executable, dir.join(LINK_NAME)).map(drop))
            .unwrap();
        Self { dir, prefix }
    }

    pub fn bin(&self) -> PathBuf {
        self.dir.join(LINK_NAME)
    }

    /// The commands that ran since the last call, in order.
    pub fn take_commands(&self) -> Vec<TimedCommand> {
        let record = self.dir.join(RECORD_FILE);
        let text = fs::read_to_string(&record).unwrap_or_default();
        let _ = fs::remove_file(&record);
        text.lines().map(|line| self.parse_line(line)).collect()
    }

    fn parse_line(&self, line: &str) -> TimedCommand {
        let words: Vec<&str> = line.split('\t').collect();
        let nanos = |index: usize| Duration::from_nanos(words[index].parse().unwrap());
        let uses_node_prefix = words.iter().any(|word| Path::new(word) == self.prefix);
        let kind = match words[2] {
            "prepare" if uses_node_prefix => Kind::Prepare,
            "prepare" => Kind::ScratchPrepare,
            "config" => Kind::Parse,
            "start" => Kind::Start,
            "reload" => Kind::Reload,
            _ => Kind::Other,
        };
        TimedCommand {
            kind,
            start: nanos(0),
            end: nanos(1),
        }
    }
}

/// If this executable was called as Kong: runs the real Kong and returns its exit code.
pub fn run_if_called_as_kong() -> Option<i32> {
    let mut args = std::env::args_os();
    let executable = PathBuf::from(args.next()?);
    if executable.file_name()? != LINK_NAME {
        return None;
    }
    let dir = executable.parent()?;
    let real_kong = fs::read_to_string(dir.join(REAL_KONG_FILE)).ok()?;
    let args: Vec<_> = args.collect();

    let start = now();
    let status = Command::new(real_kong).args(&args).status().unwrap();
    let end = now();

    let words: Vec<_> = args.iter().map(|a| a.to_string_lossy()).collect();
    let line = format!(
        "{}\t{}\t{}\n",
        start.as_nanos(),
        end.as_nanos(),
        words.join("\t")
    );
    let mut record = File::options()
        .append(true)
        .create(true)
        .open(dir.join(RECORD_FILE))
        .unwrap();
    record.write_all(line.as_bytes()).unwrap();
    Some(status.code().unwrap_or(1))
}
