//! Sends signals to processes. The functions that freeze or end one wait until that has happened.
//!
//! A pid is a JSON value, because tests take it from `dev.json`.

use std::process::Command;

use procfs::process::Process;
use serde_json::Value;

use crate::wait::{record_observation, until};

/// Sends a signal, named as for `kill`: `CONT`, `HUP`.
#[track_caller]
pub fn signal(pid: &Value, signal: &str) {
    // `dev.json` has 0 for a process that does not run. `kill` would take that for the test's own
    // process group.
    assert_ne!(pid, 0, "the process for SIG{signal} does not run");
    let status = Command::new("kill")
        .arg(format!("-{signal}"))
        .arg(pid.to_string())
        .status()
        .unwrap();
    assert!(status.success(), "kill -{signal} {pid}");
}

#[track_caller]
pub fn kill(pid: &Value) {
    signal(pid, "KILL");
    wait_for_exit(pid);
}

/// Ends a process as its supervisor would.
#[track_caller]
pub fn stop(pid: &Value) {
    signal(pid, "TERM");
    wait_for_exit(pid);
}

/// Freezes a process. The signal goes to one thread, and the others run on until that thread gets a
/// processor.
#[track_caller]
pub fn freeze(pid: &Value) {
    signal(pid, "STOP");
    until(&format!("{pid} to stop"), || {
        (record_observation(state(pid)) == State::Frozen).then_some(())
    });
}

/// Waits until the files and ports of a process are free.
#[track_caller]
pub fn wait_for_exit(pid: &Value) {
    until(&format!("{pid} to end"), || {
        (record_observation(state(pid)) == State::Ended).then_some(())
    });
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Running,
    /// Frozen by SIGSTOP.
    Frozen,
    Ended,
}

/// The state of all threads: the first one can be a zombie while the others still have the files
/// open.
pub fn state(pid: &Value) -> State {
    let Ok(process) = Process::new(i32::try_from(pid.as_i64().unwrap()).unwrap()) else {
        return State::Ended;
    };
    let Ok(stat) = process.stat() else {
        return State::Ended;
    };
    // A list of threads can miss some while others exit, so only their number proves the end.
    if has_ended(stat.state) && stat.num_threads <= 1 {
        return State::Ended;
    }

    let states = process
        .tasks()
        .into_iter()
        .flatten()
        .filter_map(|task| Some(task.ok()?.stat().ok()?.state));
    let live_states: Vec<char> = states.filter(|state| !has_ended(*state)).collect();
    if !live_states.is_empty() && live_states.into_iter().all(is_stopped) {
        State::Frozen
    } else {
        State::Running
    }
}

/// Whether a thread's state in `/proc` is "zombie" or "dead".
fn has_ended(state: char) -> bool {
    matches!(state, 'Z' | 'X')
}

/// Whether a thread's state in `/proc` is "stopped", by a signal or by a tracer.
fn is_stopped(state: char) -> bool {
    matches!(state, 'T' | 't')
}
