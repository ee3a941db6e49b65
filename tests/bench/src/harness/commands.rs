//! Records when each Kong command runs, no matter which process starts it: this executable takes Kong's place and runs
//! the real Kong.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Name of the link to this executable. Files beside it hold the real Kong's path and the record.
const LINK: &str = "kong";
const REAL: &str = "real";
const RECORD: &str = "record";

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
    ScratchPrepare,
    Parse,
    Start,
    Prepare,
    Reload,
    Other,
}

/// A Kong command that ran, with its times.
#[derive(Clone, Copy, Debug)]
pub struct TimedCommand {
    pub kind: Kind,
    pub from: Duration,
    pub to: Duration,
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
        fs::write(dir.join(REAL), kong.as_os_str().as_encoded_bytes()).unwrap();
        // No symbolic link: a program that resolves it would run this executable under its own name.
        let me = std::env::current_exe().unwrap();
        fs::hard_link(&me, dir.join(LINK))
            .or_else(|_| fs::copy(&me, dir.join(LINK)).map(drop))
            .unwrap();
        Self { dir, prefix }
    }

    pub fn bin(&self) -> PathBuf {
        self.dir.join(LINK)
    }

    /// The commands that ran since the last call, in order.
    pub fn take(&self) -> Vec<TimedCommand> {
        let record = self.dir.join(RECORD);
        let text = fs::read_to_string(&record).unwrap_or_default();
        let _none = fs::remove_file(&record);
        text.lines().map(|line| self.ran(line)).collect()
    }

    fn ran(&self, line: &str) -> TimedCommand {
        let words: Vec<&str> = line.split('\t').collect();
        let nanos = |at: usize| Duration::from_nanos(words[at].parse().unwrap());
        let own = words.iter().any(|word| Path::new(word) == self.prefix);
        let kind = match words[2] {
            "prepare" if own => Kind::Prepare,
            "prepare" => Kind::ScratchPrepare,
            "config" => Kind::Parse,
            "start" => Kind::Start,
            "reload" => Kind::Reload,
            _ => Kind::Other,
        };
        TimedCommand {
            kind,
            from: nanos(0),
            to: nanos(1),
        }
    }
}

/// If this executable was called as Kong: runs the real Kong and returns its exit code.
pub fn run_if_called_as_kong() -> Option<i32> {
    let mut args = std::env::args_os();
    let me = PathBuf::from(args.next()?);
    if me.file_name()? != LINK {
        return None;
    }
    let dir = me.parent()?;
    let real = fs::read_to_string(dir.join(REAL)).ok()?;
    let args: Vec<_> = args.collect();
    let from = now();
    let ended = Command::new(real).args(&args).status().unwrap();
    let to = now();
    let words: Vec<_> = args.iter().map(|a| a.to_string_lossy()).collect();
    let line = format!(
        "{}\t{}\t{}\n",
        from.as_nanos(),
        to.as_nanos(),
        words.join("\t")
    );
    let mut record = File::options()
        .append(true)
        .create(true)
        .open(dir.join(RECORD))
        .unwrap();
    record.write_all(line.as_bytes()).unwrap();
    Some(ended.code().unwrap_or(1))
}
