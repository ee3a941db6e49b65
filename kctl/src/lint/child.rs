//! Runs each job in its own process, and reports how that process ended.

use std::io::{Read as _, Write as _};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use super::job::{ChildMessage, Job};
use crate::allocator;

/// The hidden subcommand that runs the child.
pub const VERB: &str = "lint-sandbox";
/// Wall-clock limit for one job; the limit for its processor time is lower.
const DEADLINE: Duration = Duration::from_secs(6);
/// Limit for a child's output, in bytes.
const MOST_OUTPUT: u64 = 4 << 20;

/// The output of a child, and whether it is complete.
#[derive(Debug, Default)]
pub struct ChildOutput {
    pub lines: Vec<ChildMessage>,
    /// Why the output is incomplete; `None` if it is complete.
    pub death: Option<String>,
}

/// Runs this executable as the isolated child. `files` follow the job in order.
///
/// # Errors
/// Those of starting a process.
pub fn run(job: &Job, files: &[&[u8]]) -> std::io::Result<ChildOutput> {
    let mut child = Command::new(std::env::current_exe()?)
        .arg(VERB)
        .env_clear()
        .envs([allocator::NO_RESERVE])
        .current_dir("/")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;

    let mut input = serde_json::to_vec(job)?;
    input.push(b'\n');
    files
        .iter()
        .for_each(|bytes| input.extend_from_slice(bytes));
    let stdin = child.stdin.take();
    let stdout = child.stdout.take();

    // Write and read at the same time, so that a full pipe cannot block both processes.
    let writer = thread::spawn(move || stdin.map(|mut pipe| pipe.write_all(&input)));
    let (done, answer) = mpsc::channel();
    let reader = thread::spawn(move || {
        let mut text = Vec::new();
        let _cut = stdout.map(|pipe| pipe.take(MOST_OUTPUT).read_to_end(&mut text));
        let _gone = done.send(());
        text
    });

    let late = answer.recv_timeout(DEADLINE).is_err();
    let death = end(&mut child, late);
    let text = reader.join().unwrap_or_default();
    let _closed = writer.join();

    let text = String::from_utf8_lossy(&text);
    let mut lines: Vec<ChildMessage> = text
        .lines()
        .filter_map(|l| serde_json::from_str(l).ok())
        .collect();
    let whole = lines
        .pop_if(|last| matches!(last, ChildMessage::Done))
        .is_some();
    Ok(ChildOutput {
        lines,
        death: (!whole).then_some(death),
    })
}

/// Waits for the child, or kills it if it is late, and describes its end. Only used if the output is incomplete.
fn end(child: &mut Child, late: bool) -> String {
    use std::os::unix::process::ExitStatusExt as _;
    if late {
        let _gone = child.kill();
    }
    match child.wait() {
        _ if late => "it did not come to an end".to_owned(),
        Ok(status) => match status.signal() {
            // SIGXCPU, or SIGKILL where both limits are met at once.
            Some(24 | 9) => "it did not come to an end".to_owned(),
            Some(signal) => format!("it was killed by signal {signal}"),
            None => format!("it ended with {}", status.code().unwrap_or_default()),
        },
        Err(e) => e.to_string(),
    }
}
