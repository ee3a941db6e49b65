//! Runs a command in a process group of its own, so that an abandoned command leaves no process
//! behind.

use std::io;
use std::process::Stdio;

use rustix::process::{Pid, Signal};
use tokio::process::{Child, Command};

/// The `PATH` for a command, if the agent has none to pass on.
pub const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Against one process of normal priority, a process that is this much nicer gets a quarter of a
/// core.
const NICENESS: i32 = 5;
/// The highest `oom_score_adj` of proc(5).
const KILL_FIRST: &str = "1000";

/// Lowers the priority of `command` and of all that it starts, without starving them.
#[expect(
    unsafe_code,
    reason = "only `pre_exec` acts before the command can fork"
)]
pub fn lower_priority(command: &mut Command) {
    let apply = || {
        // If this fails, the command runs at the agent's priority.
        let _ = rustix::process::nice(NICENESS);
        Ok(())
    };
    // SAFETY: `apply` only makes system calls. It allocates nothing and takes no lock.
    unsafe { command.pre_exec(apply) };
}

/// Kills the whole group when it is dropped.
#[derive(Debug)]
pub struct ProcessGroup {
    /// The command's pid, which is also the group's id. `None` after [`Self::detach`].
    leader: Option<Pid>,
}

impl ProcessGroup {
    /// Starts the command without input, and with pipes for its output.
    pub fn spawn(command: &mut Command) -> io::Result<(Child, Self)> {
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let child = command.process_group(0).kill_on_drop(true).spawn()?;
        let leader = child
            .id()
            .and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        Ok((child, Self { leader }))
    }

    /// Makes the kernel kill the command and its later children first, if memory runs out.
    pub fn raise_oom_score(&self) {
        if let Some(leader) = self.leader {
            let path = format!("/proc/{}/oom_score_adj", leader.as_raw_nonzero());
            // If this fails, the kernel chooses by size.
            let _ = std::fs::write(path, KILL_FIRST);
        }
    }

    /// Gives up the group without killing it, so that processes which the command started go on.
    pub fn detach(mut self) {
        self.leader = None;
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(leader) = self.leader {
            // An error means that the group is already empty.
            let _ = rustix::process::kill_process_group(leader, Signal::KILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_kernel_takes_the_raised_oom_score() {
        let (child, group) = ProcessGroup::spawn(Command::new("sleep").arg("60")).unwrap();
        group.raise_oom_score();
        let path = format!("/proc/{}/oom_score_adj", child.id().unwrap());
        assert_eq!(std::fs::read_to_string(path).unwrap().trim(), KILL_FIRST);
    }
}
