//! Runs a job of the linter in a child process, because it loads untrusted Lua, and reports how
//! that process ended. This is the parent's side; the child's is [`super::isolated`].

use std::io::{Read as _, Write as _};
use std::process::{Child, Command, Stdio};
use std::{fmt, thread};

use super::job::{ChildMessage, Job};

/// The hidden subcommand that runs the child.
pub const SANDBOX_SUBCOMMAND: &str = "lint-sandbox";
/// The child gets this much processor time, and as much again for each MiB that it has to compile.
/// It has nothing to wait for, so it needs no limit by the clock, which a busy machine would reach.
pub(crate) const CPU_SECONDS: u64 = 2;
/// Limit for a child's output, in bytes.
const MAX_OUTPUT_BYTES: u64 = 4 << 20;
/// Keeps the child's allocator, mimalloc, from reserving 1 GiB at its start. The limit on address
/// space is set later, and would not cover allocations inside that reserve.
const NO_RESERVE: (&str, &str) = ("MIMALLOC_ARENA_RESERVE", "0");
const SIGKILL: i32 = 9;
const SIGXCPU: i32 = 24;

/// The output of a child, and whether it is complete.
#[derive(Debug, Default)]
pub struct ChildOutput {
    pub messages: Vec<ChildMessage>,
    /// Why the output is incomplete; `None` if it is complete.
    pub death: Option<Death>,
}

/// Why a child ended before its output was complete.
#[derive(Debug)]
pub enum Death {
    /// It reached the limit for processor time.
    OutOfTime,
    Signal(i32),
    Exit(i32),
    WaitFailed(std::io::Error),
}

impl fmt::Display for Death {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OutOfTime => write!(
                f,
                "it did not end within its processor time: {CPU_SECONDS} s, and {CPU_SECONDS} s per MiB"
            ),
            Self::Signal(signal) => write!(f, "it was killed by signal {signal}"),
            Self::Exit(code) => write!(f, "it ended with {code}"),
            Self::WaitFailed(error) => error.fmt(f),
        }
    }
}

/// Runs this executable as the isolated child. Its input is the job as one line of JSON, followed
/// by the bytes of `files`.
///
/// # Errors
/// Those of starting a process.
pub fn run(job: &Job, files: &[&[u8]]) -> std::io::Result<ChildOutput> {
    let mut child = Command::new(std::env::current_exe()?)
        .arg(SANDBOX_SUBCOMMAND)
        .env_clear()
        .envs([NO_RESERVE])
        .current_dir("/")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;

    let mut input = serde_json::to_vec(job)?;
    input.push(b'\n');
    for bytes in files {
        input.extend_from_slice(bytes);
    }
    let (output, death) = communicate(&mut child, input);
    Ok(parse_output(&output, death))
}

/// Sends `input` to the child, and waits for its end. Returns its output, and how it has ended.
fn communicate(child: &mut Child, input: Vec<u8>) -> (Vec<u8>, Death) {
    let stdin = child.stdin.take();
    let stdout = child.stdout.take();

    // Write and read at the same time, so that a full pipe cannot block both processes.
    // Errors of the pipes need no handling: the output then lacks its final `Done`.
    let writer = thread::spawn(move || stdin.map(|mut pipe| pipe.write_all(&input)));
    let mut text = Vec::new();
    let _read_result = stdout.map(|pipe| pipe.take(MAX_OUTPUT_BYTES).read_to_end(&mut text));
    let death = reap(child);
    let _write_result = writer.join();
    (text, death)
}

/// Parses one JSON message from each line. The output is complete if the last one is `Done`.
fn parse_output(output: &[u8], death: Death) -> ChildOutput {
    let text = String::from_utf8_lossy(output);
    let mut messages: Vec<ChildMessage> = text
        .lines()
        .filter_map(|l| serde_json::from_str(l).ok())
        .collect();
    let is_complete = messages
        .pop_if(|last| matches!(last, ChildMessage::Done))
        .is_some();
    ChildOutput {
        messages,
        death: if is_complete { None } else { Some(death) },
    }
}

/// Waits for the child. The result matters only for incomplete output.
fn reap(child: &mut Child) -> Death {
    use std::os::unix::process::ExitStatusExt as _;
    match child.wait() {
        Ok(status) => match status.signal() {
            // The kernel sends SIGKILL if the soft and the hard limit are reached at once.
            Some(SIGXCPU | SIGKILL) => Death::OutOfTime,
            Some(signal) => Death::Signal(signal),
            None => Death::Exit(status.code().unwrap_or_default()),
        },
        Err(error) => Death::WaitFailed(error),
    }
}
