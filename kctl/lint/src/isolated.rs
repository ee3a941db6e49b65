//! The linter's child process, which runs untrusted Lua. It reads one job from standard input,
//! writes one message per line to standard output, and can reach nothing else. It sets its limits
//! after reading the job and before using any of it.
//!
//! The child is this executable again (`kctl lint-sandbox`), with none of the user's environment,
//! no right to open files or sockets, 2 seconds of processor time and a memory limit. LuaJIT runs
//! there as an interpreter, without ffi, io or C libraries, and counts instructions.

mod evaluate;
mod limits;
mod plugin;
mod vm;

use std::io::{self, BufRead as _, Read as _, Write as _};
use std::process::ExitCode;
use std::rc::Rc;

use super::job::{ChildMessage, FileHeader, Job, PluginJob};

/// Bytes of all files of a job: more than a release may have.
const MAX_INPUT_BYTES: u64 = 64 << 20;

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
    let mut input = io::stdin().lock().take(MAX_INPUT_BYTES);
    let mut header = String::new();
    input.read_line(&mut header)?;
    let job: Job = serde_json::from_str(&header)?;
    let mut rest = Vec::new();
    input.read_to_end(&mut rest)?;
    limits::set(rest.len())?;
    run_job(&job, &rest, Rc::new(|message| write_message(&message)));
    write_message(&ChildMessage::Done);
    Ok(())
}

/// Sends a message to the parent without delay, so that the output of a child that dies shows what
/// it was doing.
pub type MessageSink = Rc<dyn Fn(ChildMessage)>;

/// Runs the job in this process. `sink` gets every message except `ChildMessage::Done`.
pub fn run_job(job: &Job, bytes: &[u8], sink: MessageSink) {
    match job {
        Job::Rockspec(name) => {
            let globals = evaluate::evaluate_rockspec(name, bytes);
            sink(ChildMessage::Rockspec(globals));
        }
        Job::Plugin(job) => plugin::check(job, split_files(job, bytes), sink),
        Job::Inspect(job) => plugin::inspect(plugin::INSPECT, job, &split_files(job, bytes), &sink),
        Job::Validate(job) => plugin::inspect(plugin::VALUES, job, &split_files(job, bytes), &sink),
    }
}

/// Splits the input into the job's files.
fn split_files(job: &PluginJob, mut rest: &[u8]) -> Vec<Vec<u8>> {
    let take = |header: &FileHeader| {
        let (file, remainder) = rest.split_at(header.size.min(rest.len()));
        rest = remainder;
        file.to_vec()
    };
    job.files.iter().map(take).collect()
}

/// Writes a line to standard output. Ignores errors: they mean that the parent is gone.
fn write_message(message: &ChildMessage) {
    let mut out = io::stdout().lock();
    let text = serde_json::to_string(message).unwrap_or_default();
    let _gone = writeln!(out, "{text}").and_then(|()| out.flush());
}
