//! Signals to processes. What stops or ends a process returns only when that has happened.

use std::process::Command;

use procfs::process::Process;
use serde_json::Value;

use crate::wait::{saw, until};

/// Sends a signal, named as for `kill`: `CONT`, `HUP`.
#[track_caller]
pub fn signal(pid: &Value, signal: &str) {
    // `dev.json` has 0 for a process that does not run. `kill` would take that for the test's own process group.
    assert_ne!(pid, 0, "the process for SIG{signal} does not run");
    let done = Command::new("kill")
        .arg(format!("-{signal}"))
        .arg(pid.to_string())
        .status()
        .unwrap();
    assert!(done.success(), "kill -{signal} {pid}");
}

#[track_caller]
pub fn kill(pid: &Value) {
    signal(pid, "KILL");
    until_ended(pid);
}

/// Ends a process as its supervisor would.
#[track_caller]
pub fn stop(pid: &Value) {
    signal(pid, "TERM");
    until_ended(pid);
}

/// Freezes a process. The signal goes to one thread, and the others run on until that thread gets a processor.
#[track_caller]
pub fn hold(pid: &Value) {
    signal(pid, "STOP");
    until(&format!("{pid} to stop"), || {
        (saw(state(pid)) == State::Held).then_some(())
    });
}

/// Waits until the files and ports of a process are free.
#[track_caller]
pub fn until_ended(pid: &Value) {
    until(&format!("{pid} to end"), || {
        (saw(state(pid)) == State::Ended).then_some(())
    });
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Running,
    Held,
    Ended,
}

/// The state of all threads: the first one can be a zombie while the others still have the files open.
pub fn state(pid: &Value) -> State {
    let has_ended = |state: char| matches!(state, 'Z' | 'X');
    // A list of threads can miss some while others exit, so only their number proves the end.
    let process = Process::new(i32::try_from(pid.as_i64().unwrap()).unwrap()).ok();
    let Some(process) = process.filter(|process| {
        process
            .stat()
            .is_ok_and(|stat| !has_ended(stat.state) || stat.num_threads > 1)
    }) else {
        return State::Ended;
    };

    let states = process
        .tasks()
        .into_iter()
        .flatten()
        .filter_map(|task| Some(task.ok()?.stat().ok()?.state));
    let alive: Vec<char> = states.filter(|state| !has_ended(*state)).collect();
    let is_held = !alive.is_empty() && alive.iter().all(|state| matches!(state, 'T' | 't'));
    if is_held { State::Held } else { State::Running }
}
