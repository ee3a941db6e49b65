//! Runs a command in a process group of its own, so that an abandoned command leaves no process behind.

use std::io;
use std::process::Stdio;

use rustix::process::{Pid, Signal};
use tokio::process::{Child, Command};

const NICENESS: i32 = 5;

/// Kills the whole group when it is dropped.
pub struct ProcessGroup(Option<Pid>);

impl ProcessGroup {
    /// Starts the command without input, and with pipes for its output.
    pub fn spawn(command: &mut Command) -> io::Result<(Child, Self)> {
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let child = command.process_group(0).kill_on_drop(true).spawn()?;
        let group = child
            .id()
            .and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        Ok((child, Self(group)))
    }

    /// Makes the group give way to other processes, without starving it: against one of them, it gets a quarter of a core.
    pub fn give_way(&self) {
        let own = rustix::process::getpriority_process(None).unwrap_or(0);
        // If this fails, the command runs at the agent's priority.
        let _lowered = self
            .0
            .map(|group| rustix::process::setpriority_pgrp(Some(group), own + NICENESS));
    }

    /// Lets the processes that the command has left live on.
    pub fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // An error means that the group is already empty.
            let _ = rustix::process::kill_process_group(group, Signal::KILL);
        }
    }
}
