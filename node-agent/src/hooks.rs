//! Runs the configured commands that take the node out of its load balancer before Kong is briefly
//! unavailable, and bring it back afterwards.

use std::process::{Output, Stdio};
use std::time::Duration;

use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::spec::Failure;
use kctl_protocol::word_enum;
use rustix::process::{Pid, Signal, kill_process_group};
use serde::Deserialize;
use tokio::process::Command;

const DEFAULT_TIMEOUT_S: u64 = 60;
/// Longest part of a command's last line that is reported, in characters.
const MAX_QUOTED_CHARS: usize = 300;

/// Programs with their arguments; they run without a shell.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Hooks {
    /// Exits once no new requests reach this node.
    pub drain: Vec<String>,
    /// Brings the node back; retried until it succeeds.
    pub undrain: Vec<String>,
    /// Seconds after which a command is killed and counts as failed.
    #[serde(default = "default_timeout")]
    pub timeout: u64,
}

fn default_timeout() -> u64 {
    DEFAULT_TIMEOUT_S
}

word_enum! {
    pub enum Hook {
        Drain = "drain",
        Undrain = "undrain",
    }
}

impl Hooks {
    /// Why the hooks are invalid; `None` if they are valid.
    pub fn find_problem(&self) -> Option<String> {
        [("drain", &self.drain), ("undrain", &self.undrain)]
            .into_iter()
            .find_map(|(name, argv)| match argv.first() {
                None => Some(format!("hooks.{name} is empty")),
                Some(program) if !program.starts_with('/') => {
                    Some(format!("hooks.{name}: {program} is not an absolute path"))
                }
                Some(_) => None,
            })
    }

    /// Runs a command and waits for it.
    ///
    /// # Errors
    /// `DRAIN_FAILED`, `UNDRAIN_FAILED`, with the last line of its output.
    pub async fn run(&self, hook: Hook, node: Option<&NodeId>) -> Result<(), Failure> {
        let (argv, code) = match hook {
            Hook::Drain => (&self.drain, Code::DRAIN_FAILED),
            Hook::Undrain => (&self.undrain, Code::UNDRAIN_FAILED),
        };
        let failure = |why: String| Failure::new(code.clone(), why);
        let Some((program, args)) = argv.split_first() else {
            return Err(failure(format!("hooks.{hook} is empty")));
        };

        let mut command = Command::new(program);
        command
            .args(args)
            .env("KCTL_HOOK", hook.as_str())
            .env(
                "KCTL_NODE",
                node.map(ToString::to_string).unwrap_or_default(),
            )
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true);

        let output = self
            .run_with_timeout(command, program)
            .await
            .map_err(failure)?;
        if output.status.success() {
            return Ok(());
        }
        let text = [output.stdout, output.stderr].concat();
        Err(failure(format!(
            "{program} failed with {}{}",
            output.status,
            quote_last_line(&text)
        )))
    }

    /// The error says why the command did not run to its end.
    async fn run_with_timeout(
        &self,
        mut command: Command,
        program: &str,
    ) -> Result<Output, String> {
        let child = command
            .spawn()
            .map_err(|e| format!("cannot run {program}: {e}"))?;
        let process_group = child
            .id()
            .and_then(|id| i32::try_from(id).ok())
            .and_then(Pid::from_raw);

        let limit = Duration::from_secs(self.timeout);
        if let Ok(result) = tokio::time::timeout(limit, child.wait_with_output()).await {
            return result.map_err(|e| format!("{program}: {e}"));
        }

        // The timeout has dropped the child, and so killed it. Kill its own children too.
        if let Some(process_group) = process_group {
            let _best_effort = kill_process_group(process_group, Signal::KILL);
        }
        Err(format!(
            "{program} was still running after {} s and was killed",
            self.timeout
        ))
    }
}

/// Formats the last line that is not empty as the end of a message.
fn quote_last_line(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(text);
    match text.lines().rev().find(|line| !line.trim().is_empty()) {
        Some(line) => format!(
            ": {}",
            line.trim()
                .chars()
                .take(MAX_QUOTED_CHARS)
                .collect::<String>()
        ),
        None => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hooks(drain: &str) -> Hooks {
        let shell = |script: &str| vec!["/bin/sh".to_owned(), "-c".into(), script.into()];
        Hooks {
            drain: shell(drain),
            undrain: shell("true"),
            timeout: 1,
        }
    }

    #[tokio::test]
    async fn commands_get_the_node_and_report_why_they_failed() {
        let node = NodeId::parse("n1").unwrap();
        let outcome = hooks("echo \"$KCTL_HOOK of $KCTL_NODE\"; exit 3")
            .run(Hook::Drain, Some(&node))
            .await;
        let failure = outcome.unwrap_err();
        assert_eq!(failure.code, Code::DRAIN_FAILED);
        assert!(failure.message.ends_with(": drain of n1"), "{failure}");
        assert!(hooks("true").run(Hook::Undrain, Some(&node)).await.is_ok());
    }

    #[tokio::test]
    async fn hanging_commands_are_killed() {
        let failure = hooks("sleep 60").run(Hook::Drain, None).await.unwrap_err();
        assert!(
            failure.message.contains("still running after 1 s"),
            "{failure}"
        );
    }
}
