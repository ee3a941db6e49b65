//! Runs the demo's commands, and prints them and their output like a session in a shell.

use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::{env, io};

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
    pub async fn run_kctl(&self, arguments: &str) -> Outcome {
        if self.try_kctl(arguments).await?.success() {
            Ok(())
        } else {
            Err(CliError::OperationFailed)
        }
    }

    /// Runs kctl in the cluster's directory. Spaces separate the `arguments`.
    pub async fn try_kctl(&self, arguments: &str) -> Outcome<ExitStatus> {
        print_line(&format!("$ kctl {arguments}"))?;

        // One pipe for both streams keeps the lines in order.
        let (reader, writer) = io::pipe()?;
        let mut child = self.spawn_kctl(arguments, writer)?;
        let mut lines = BufReader::new(Receiver::from_owned_fd(reader.into())?).lines();
        while let Some(line) = lines.next_line().await? {
            print_line(&line)?;
        }
        Ok(child.wait().await?)
    }

    fn spawn_kctl(&self, arguments: &str, output: io::PipeWriter) -> io::Result<Child> {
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
            .stdout(output.try_clone()?)
            .stderr(output)
            .kill_on_drop(true)
            .spawn()
    }
}

fn print_line(line: &str) -> Outcome {
    output::write(format!("{}\n", fold_to(line, WIDTH)).as_bytes())
}
