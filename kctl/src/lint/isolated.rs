//! The child process that runs foreign Lua. It reads one job from standard input, writes lines to standard output, and
//! can reach nothing else. It sets its limits after reading the job and before using any of it.
//!
//! The child is this executable again (`kctl lint-sandbox`), with none of the user's environment, no right to open files or
//! sockets, 2 seconds of processor time and a memory limit. LuaJIT runs there as an interpreter, without ffi, io or C
//! libraries, and counts instructions.

mod evaluate;
mod limits;
mod plugin;
mod vm;

use std::io::{self, BufRead as _, Read as _, Write as _};
use std::process::ExitCode;
use std::rc::Rc;

use super::job::{ChildMessage, FileHeader, Job, PluginJob};

/// Bytes of all files of a job: more than a release may have.
const MOST_INPUT: u64 = 64 << 20;

/// Runs `kctl lint-sandbox`.
pub fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            let _closed = writeln!(io::stderr(), "{e}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> io::Result<()> {
    let mut input = io::stdin().lock().take(MOST_INPUT);
    let mut head = String::new();
    input.read_line(&mut head)?;
    let job: Job = serde_json::from_str(&head)?;
    let mut rest = Vec::new();
    input.read_to_end(&mut rest)?;
    limits::set()?;
    obey(&job, &rest, Rc::new(|line| say(&line)));
    say(&ChildMessage::Done);
    Ok(())
}

/// Takes each line at once, so that the output of a child that dies shows what it was doing.
pub type LineSink = Rc<dyn Fn(ChildMessage)>;

/// Runs the job in this process. `say` gets every line except `ChildMessage::Done`.
pub fn obey(job: &Job, bytes: &[u8], say: LineSink) {
    match job {
        Job::Rockspec(name) => say(ChildMessage::Rockspec(evaluate::rockspec(name, bytes))),
        Job::Plugin(job) => plugin::judge(job, files(job, bytes), say),
        Job::Inspect(job) => plugin::inspect(job, &files(job, bytes), &say),
    }
}

/// Splits the input into the job's files.
fn files(job: &PluginJob, mut rest: &[u8]) -> Vec<Vec<u8>> {
    let take = |head: &FileHeader| {
        let (file, left) = rest.split_at(head.size.min(rest.len()));
        rest = left;
        file.to_vec()
    };
    job.files.iter().map(take).collect()
}

/// Writes a line to standard output. Ignores errors: they mean that the parent is gone.
fn say(line: &ChildMessage) {
    let mut out = io::stdout().lock();
    let text = serde_json::to_string(line).unwrap_or_default();
    let _gone = writeln!(out, "{text}").and_then(|()| out.flush());
}
