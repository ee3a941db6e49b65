//! Runs the demo's commands, and prints them and their output like a session in a shell.

use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::{env, io};

use kctl_client::{CliError, CommandOutcome, output};
use tokio::process::Command;

/// Begins a paragraph with a comment.
pub(super) fn narrate(text: &str) -> CommandOutcome {
    print_line(&format!("\n# {text}"))
}

pub(super) struct Shell<'a> {
    /// The cluster's directory.
    pub dir: &'a Path,
    /// Looked up once, because Linux reports another path after a build has replaced the file.
    executable: PathBuf,
}

impl<'a> Shell<'a> {
    pub fn new(dir: &'a Path) -> io::Result<Self> {
        let executable = env::current_exe()?;
        Ok(Self { dir, executable })
    }

    /// Like [`Self::try_kctl`], for a command that must succeed.
    pub async fn run_kctl(&self, arguments: &str) -> CommandOutcome {
        if self.try_kctl(arguments).await?.success() {
            Ok(())
        } else {
            Err(CliError::OperationFailed)
        }
    }

    /// Runs kctl in the cluster's directory. Spaces separate the `arguments`.
    pub async fn try_kctl(&self, arguments: &str) -> CommandOutcome<ExitStatus> {
        print_line(&format!("$ kctl {arguments}"))?;

        let mut command = Command::new(&self.executable);
        // A variable such as KCTL_SERVER would send the command to the user's own cluster.
        for (name, _) in env::vars_os() {
            if name.to_string_lossy().starts_with("KCTL_") {
                command.env_remove(name);
            }
        }
        command
            .args(arguments.split(' '))
            .current_dir(self.dir)
            .env("KCTL_CONFIG", self.dir.join("kctl.toml"))
            .stdin(Stdio::null())
            // One stream keeps the lines in order.
            .stderr(io::stdout())
            .kill_on_drop(true);
        Ok(command.status().await?)
    }
}

fn print_line(line: &str) -> CommandOutcome {
    output::print_folded(&format!("{line}\n"))
}
