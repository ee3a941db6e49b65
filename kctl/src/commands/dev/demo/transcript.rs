//! Runs the demo's commands, and prints them and their output like a session in a shell.

use std::process::{ExitStatus, Stdio};
use std::{env, io};

use kctl_sandbox::dev::Plan;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::unix::pipe::Receiver;
use tokio::process::{Child, Command};

use crate::fail::{CliError, Outcome};
use crate::output::{self, fold_to};

/// The default width of a terminal.
const WIDTH: usize = 80;

/// Begins a paragraph with a comment.
pub(super) fn narrate(text: &str) -> Outcome {
    print_line(&format!("\n# {text}"))
}

/// Like [`try_kctl`], for a command that must succeed.
pub(super) async fn run_kctl(plan: &Plan, arguments: &str) -> Outcome {
    if try_kctl(plan, arguments).await?.success() {
        Ok(())
    } else {
        Err(CliError::OperationFailed)
    }
}

/// Runs kctl in the cluster's directory. Spaces separate the `arguments`.
pub(super) async fn try_kctl(plan: &Plan, arguments: &str) -> Outcome<ExitStatus> {
    print_line(&format!("$ kctl {arguments}"))?;

    // One pipe for both streams keeps the lines in order.
    let (reader, writer) = io::pipe()?;
    let mut child = spawn_kctl(plan, arguments, writer)?;
    let mut lines = BufReader::new(Receiver::from_owned_fd(reader.into())?).lines();
    while let Some(line) = lines.next_line().await? {
        print_line(&line)?;
    }
    Ok(child.wait().await?)
}

fn spawn_kctl(plan: &Plan, arguments: &str, output: io::PipeWriter) -> io::Result<Child> {
    let mut command = Command::new(env::current_exe()?);
    // A variable such as KCTL_SERVER would send the command to the user's own cluster.
    for (name, _) in env::vars_os() {
        if name.to_string_lossy().starts_with("KCTL_") {
            command.env_remove(name);
        }
    }
    command
        .args(arguments.split(' '))
        .current_dir(&plan.dir)
        .env("KCTL_CONFIG", plan.dir.join("kctl.toml"))
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output)
        .kill_on_drop(true)
        .spawn()
}

fn print_line(line: &str) -> Outcome {
    output::write(format!("{}\n", fold_to(line, WIDTH)).as_bytes())
}
