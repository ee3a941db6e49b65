//! The last steps of `kctl cluster init` and `kctl node init`: starts the daemon if there is no
//! systemd, and waits until it works. If it does not, its log explains why.

use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use kctl_client::{CliError, CommandOutcome, plain_note};
use kctl_net::tls::JOIN_TOKEN_VAR;
use kctl_protocol::codes::{self, Code};
use kctl_protocol::fault::Fault;
use kctl_protocol::runtime::Poller;

use crate::files::Service;
use crate::machine::{self, write_error};

/// The pause between two looks at a daemon.
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How many lines of its log explain a daemon that does not work.
const LAST_LINES: usize = 5;

/// Starts the daemon so that it outlives this command and its terminal. `user`: its user id and
/// group id.
pub fn spawn(service: Service, program: &Path, user: Option<(u32, u32)>) -> CommandOutcome<Child> {
    // The first member prints a token, so the log is private.
    let path = service.log_file();
    let log = File::options()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(&path);
    let log = log.map_err(|e| write_error(&path, &e))?;

    let mut command = Command::new(program);
    command
        .args(service.arguments())
        .current_dir("/")
        .process_group(0);
    command
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log);
    match user {
        // Root's environment is not for another user to read.
        Some((uid, gid)) => command.uid(uid).gid(gid).env_clear(),
        // Without a user, this is the agent. It keeps all variables but the tokens, because Kong's
        // commands may need them.
        None => command.env_remove(JOIN_TOKEN_VAR).env_remove("KCTL_TOKEN"),
    };

    let spawn_error = |e| {
        Fault::new(
            Code::SETUP_FAILED,
            format!("cannot start {}: {e}", program.display()),
        )
        .hint("make it executable for every user, then run this command again")
    };
    Ok(command.spawn().map_err(spawn_error)?)
}

#[derive(Debug)]
pub struct StartedDaemon {
    pub service: Service,
    /// Its process, if this command started it without systemd.
    pub spawned: Option<Child>,
}

impl StartedDaemon {
    /// Waits for `ready`. Ends early, with the daemon's own error, if the daemon exits.
    pub async fn watch(
        mut self,
        ready: impl Future<Output = Result<(), Fault>>,
        timeout: Duration,
    ) -> CommandOutcome {
        let exit = Poller::every(POLL_INTERVAL).until(|| self.has_exited());
        // These futures change nothing, so `select!` may cancel them at any point.
        let has_exited = tokio::select! {
            ready = ready => return Ok(ready?),
            has_exited = exit => has_exited,
            // The daemon still runs, but is not ready in time.
            () = tokio::time::sleep(timeout) => false,
        };

        self.explain_failure(has_exited).await
    }

    /// Always fails, with the last lines of the daemon's log or the error in them.
    async fn explain_failure(&self, has_exited: bool) -> CommandOutcome {
        let program = self.service.program();
        let log = self.log_command();
        // The journal may not have the last lines yet.
        tokio::time::sleep(POLL_INTERVAL).await;
        let lines = self.read_last_log_lines();
        if has_exited && let Some(fault) = parse_final_error(program, &lines) {
            return Err(fault.into());
        }

        lines.iter().for_each(|line| plain_note!("  {line}"));
        if has_exited {
            let fault = Fault::new(Code::SETUP_FAILED, format!("{program} exited"));
            return Err(fault
                .hint(format!("read its log, then run this command again: {log}"))
                .into());
        }
        plain_note!("{program} keeps trying; to wait again, repeat this command. Its log: {log}");
        Err(CliError::Unfinished)
    }

    fn has_exited(&mut self) -> bool {
        match &mut self.spawned {
            Some(child) => !matches!(child.try_wait(), Ok(None)),
            None if machine::has_systemd() => {
                machine::read_unit_property(self.service.unit(), "SubState")
                    .is_ok_and(|state| matches!(state.as_str(), "auto-restart" | "failed"))
            }
            // Neither this command nor systemd started it, so its exit cannot be seen.
            None => false,
        }
    }

    fn log_command(&self) -> String {
        if machine::has_systemd() {
            format!("journalctl -u {}", self.service.unit())
        } else {
            format!("less {}", self.service.log_file().display())
        }
    }

    fn read_last_log_lines(&self) -> Vec<String> {
        let text = if machine::has_systemd() {
            let args = [
                "--unit",
                self.service.unit(),
                "--lines=20",
                "--output=cat",
                "--no-pager",
            ];
            machine::run("journalctl", &args).unwrap_or_default()
        } else {
            fs::read_to_string(self.service.log_file()).unwrap_or_default()
        };
        // Leave out the line with the first member's token, and systemd's own lines about the
        // unit, which would push the daemon's error out.
        let is_shown =
            |line: &&str| !line.contains("--token") && !line.starts_with(self.service.unit());
        let lines: Vec<&str> = text.lines().filter(is_shown).collect();
        lines[lines.len().saturating_sub(LAST_LINES)..]
            .iter()
            .map(|line| (*line).to_owned())
            .collect()
    }
}

/// Reads the error with which a daemon ended: `PROGRAM: CODE: message`, and a line with the hint.
fn parse_final_error(program: &str, lines: &[String]) -> Option<Fault> {
    let index = lines
        .iter()
        .rposition(|line| line.starts_with(&format!("{program}: ")))?;
    let (_program, error) = lines[index].split_once(": ")?;
    let (code, message) = error.split_once(": ")?;
    let code = codes::find(code)?.code.clone();

    let hint = lines
        .get(index + 1)
        .map(|line| line.trim())
        .filter(|line| !line.is_empty());
    let hint = format!(
        "{}; then run this command again",
        hint.unwrap_or("fix the cause")
    );
    Some(Fault::new(code, format!("{program} exited: {message}")).hint(hint))
}
