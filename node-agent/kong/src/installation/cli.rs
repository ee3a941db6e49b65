//! Runs Kong's command line with a known environment, a neutral directory, a time limit and bounded
//! output. A command that times out or is cancelled is killed with its process group.
//!
//! In a container, `kctl node-agent run` starts both Kong and the agent. The agent is then called
//! supervised, and its own environment and working directory are also Kong's.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kctl_host::process_group::{ProcessGroup, lower_priority};
use kctl_host::seal::{FileLimit, Seal};
use kctl_kong_config::secret::KongText;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use rustix::fs::Mode;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit, umask};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{Child, Command};

use super::locate;
use crate::conf::inheritance::is_for_plugins;
use crate::environment::Environment;
use crate::identity::KongIdentity;
use crate::logs::kong_messages;
use crate::process::start_command::TEMPLATE_OPTION;
use crate::process::{ProcessTree, supervised};
use crate::scratch::{cpu, share};
use crate::secrets;

/// Bytes that are kept of each output stream; the rest is read and dropped.
const MAX_OUTPUT: u64 = 256 << 10;

/// How long a finished command's streams may stay open. A daemon that inherited them must not block
/// the agent.
const STREAM_GRACE: Duration = Duration::from_secs(1);

/// Commands that write nginx.conf.
const RENDERING_COMMANDS: [&str; 4] = ["prepare", "reload", "restart", "start"];

/// A custom nginx template.
#[derive(Clone, Debug)]
pub struct Template {
    pub path: PathBuf,
    /// The prefix in which its relative paths start.
    pub prefix: PathBuf,
}

/// Kong's executable and the user to run it as.
#[derive(Clone, Debug)]
pub struct KongCli {
    pub bin: PathBuf,
    pub identity: Arc<KongIdentity>,
    /// Soft limit on open files; Kong renders its worker connections from it.
    pub open_files: Option<u64>,
    /// Passed to every command that writes nginx.conf.
    pub template: Option<Template>,
    /// The environment of every command, taken from Kong's master process. It has `KONG_*`
    /// variables only if the agent is supervised.
    pub variables: Environment,
    /// The prefix of the node's real Kong. A scratch Kong, which is started only for a test, runs
    /// its workers as the same user as that Kong.
    pub node_prefix: Option<PathBuf>,
    /// Commands run at a lower priority.
    pub has_low_priority: bool,
    /// Its commands and their Kongs have a limit on memory, and the kernel kills them first.
    pub is_expendable: bool,
    /// If set, commands have no network, and a Kong that they start cannot write the node's files.
    pub seal: Option<Arc<Seal>>,
}

#[derive(Clone, Debug)]
pub struct CommandOutput {
    /// `None` when a signal ended the command.
    pub code: Option<i32>,
    pub stdout: KongText,
    stderr: KongText,
}

impl CommandOutput {
    pub fn succeeded(&self) -> bool {
        self.code == Some(0)
    }

    /// Kong's own error message; empty if it printed none.
    pub fn error_message(&self) -> KongText {
        let streams = [&self.stderr, &self.stdout].into_iter();
        let mut messages = streams.map(|text| kong_messages::extract_message(text.expose()));
        messages.find(|text| !text.is_empty()).unwrap_or_default()
    }

    /// Why the command failed, for the end of a message.
    pub fn failure_reason(&self) -> String {
        match (self.error_message(), self.code) {
            (message, _) if !message.is_empty() => kong_messages::quote(&message),
            (_, Some(code)) => format!("exit code {code} without a message"),
            (_, None) => "ended by a signal without a message".into(),
        }
    }
}

impl KongCli {
    /// A command line without a template or limits, which is enough if no prefix is touched.
    pub fn new(bin: &Path, identity: Arc<KongIdentity>) -> Self {
        let mut variables = identity.variables.clone();
        // Keep what plugins may read, but no `KONG_*` variable, which would override kong.conf.
        variables.retain(|name, _| !name.starts_with("KONG_") && is_for_plugins(name));
        // A supervised agent passes on Kong's whole environment. For others, this adds nothing.
        variables.extend(supervised::environment());
        Self {
            bin: bin.to_owned(),
            identity,
            open_files: None,
            template: None,
            variables,
            node_prefix: None,
            has_low_priority: false,
            is_expendable: false,
            seal: None,
        }
    }

    pub fn template_path(&self) -> Option<&Path> {
        self.template
            .as_ref()
            .map(|template| template.path.as_path())
    }

    /// Checks that Kong's user may read the node's kong.conf. A scratch Kong gets a copy of it.
    ///
    /// # Errors
    /// `CONF_UNREADABLE`.
    pub fn check_can_read(&self, conf: &Path) -> Result<(), Failure> {
        if !self.identity.rights.is_denied(conf) {
            return Ok(());
        }
        let who = self
            .identity
            .guess_note()
            .unwrap_or_else(|| format!("Kong runs as user {}", self.identity.rights.user));
        Err(Failure::new(
            Code::CONF_UNREADABLE,
            format!("{who}, who may not read {}", conf.display()),
        ))
    }

    /// Runs `kong ARGS…` with PATH, HOME, its variables and `environment`, and nothing else. Under
    /// `kctl node-agent run`, it also gets Kong's working directory.
    ///
    /// # Errors
    /// `KONG_NOT_FOUND`, `KONG_NOT_RUNNABLE`, `KONG_HANGS`. An exit code other than 0 is no error
    /// here.
    pub async fn run(
        &self,
        args: &[&str],
        environment: &Environment,
        limit: Duration,
    ) -> Result<CommandOutput, Failure> {
        self.run_in(default_directory(), args, environment, limit)
            .await
    }

    /// As [`Self::run`], but in `directory`, or in `/` if the user may not enter it. A Kong that
    /// the command starts keeps that working directory.
    ///
    /// # Errors
    /// As [`Self::run`].
    pub async fn run_in(
        &self,
        directory: &Path,
        args: &[&str],
        environment: &Environment,
        limit: Duration,
    ) -> Result<CommandOutput, Failure> {
        let mut command = self.set_up_command(&self.bin, directory)?;
        command.args(args).envs(environment);
        // Kong's output may quote these values, so the masker must know the secret ones.
        secrets::learn_variables(&self.variables, &[]);
        secrets::learn_variables(environment, &[]);
        if self.is_expendable {
            share::limit_memory(&mut command);
        }
        if self.has_low_priority {
            lower_priority(&mut command);
        }
        let renders_nginx_conf = args
            .first()
            .is_some_and(|verb| RENDERING_COMMANDS.contains(verb));
        if renders_nginx_conf && let Some(path) = self.template_path() {
            command.arg(TEMPLATE_OPTION).arg(path);
        }

        let (child, group) = self
            .spawn(command)
            .map_err(|error| self.spawn_failure(&error))?;
        if self.is_expendable {
            group.raise_oom_score();
        }
        // The limit grows if a container has less than a whole processor.
        let limit = cpu::stretch(limit);
        match tokio::time::timeout(limit, wait(child)).await {
            Ok(Ok(output)) => {
                // The command has ended, so its process group need not be killed. A Kong that it
                // has started runs in a session of its own.
                group.detach();
                Ok(output)
            }
            Ok(Err(error)) => Err(self.spawn_failure(&error)),
            Err(_) => {
                let message = format!(
                    "`kong {}` did not end within {limit:.0?} and was stopped",
                    args.first().unwrap_or(&"")
                );
                Err(Failure::new(Code::KONG_HANGS, message))
            }
        }
    }

    /// Starts `command` in a process group of its own. Dropping that group kills its processes.
    fn spawn(&self, mut command: Command) -> io::Result<(Child, ProcessGroup)> {
        let Some(seal) = &self.seal else {
            return ProcessGroup::spawn(&mut command);
        };
        // Kong's command line has to write to /tmp. So the ban on writing files is deferred, and
        // applies only to the nginx that the command starts.
        let process = seal.spawn(command, FileLimit::Deferred)?;
        Ok((process.child, process.group))
    }

    /// Whether the nginx of `tree` accepts the files in `prefix`. This is the test with which
    /// `kong prepare` ends.
    pub async fn nginx_accepts(&self, tree: &ProcessTree, prefix: &Path, limit: Duration) -> bool {
        match tokio::time::timeout(cpu::stretch(limit), self.run_nginx_test(tree, prefix)).await {
            Ok(Some(output)) => output.succeeded(),
            Ok(None) | Err(_) => false,
        }
    }

    /// Runs `nginx -t` with the executable of the running master; `None` if it cannot be run.
    async fn run_nginx_test(&self, tree: &ProcessTree, prefix: &Path) -> Option<CommandOutput> {
        let nginx = tree.executable()?;
        let mut command = self.set_up_command(&nginx, default_directory()).ok()?;
        command
            .arg0("nginx")
            .args(["-t", "-c", "nginx.conf", "-p"])
            .arg(prefix)
            // With this variable, the test does not initialize Kong.
            .env("KONG_NGINX_CONF_CHECK", "true");
        let (child, _group) = ProcessGroup::spawn(&mut command).ok()?;
        wait(child).await.ok()
    }

    /// Builds a command with Kong's user, variables and limit on open files. Also sets the agent's
    /// own umask, which the command inherits.
    fn set_up_command(&self, program: &Path, directory: &Path) -> Result<Command, Failure> {
        loosen_umask();

        let rights = &self.identity.rights;
        // A command that runs as another user must not get root's home directory.
        let home = if rights.drops_root() {
            None
        } else {
            locate::home()
        };
        let mut command = rights.command(program, directory);
        command
            .env("PATH", locate::search_path())
            .env("HOME", home.unwrap_or_else(|| "/".into()))
            .envs(&self.variables);
        if let Some(limit) = self.open_files {
            limit_open_files(&mut command, limit)?;
        }
        Ok(command)
    }

    fn spawn_failure(&self, error: &io::Error) -> Failure {
        let bin = self.bin.display();
        match error.kind() {
            io::ErrorKind::NotFound => Failure::new(
                Code::KONG_NOT_FOUND,
                format!(
                    "{bin} was not found; set the path of Kong's executable in the agent's \
                     configuration"
                ),
            ),
            _ => Failure::new(
                Code::KONG_NOT_RUNNABLE,
                format!("{bin} could not be run ({error})"),
            ),
        }
    }
}

/// Gives `command` this soft limit on open files. The agent keeps its own.
#[expect(unsafe_code, reason = "the limit must begin between fork and exec")]
fn limit_open_files(command: &mut Command, wanted: u64) -> Result<(), Failure> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current == Some(wanted) {
        return Ok(());
    }
    if let Some(maximum) = maximum
        && maximum < wanted
    {
        let message = format!(
            "Kong may open {wanted} files, but the agent only {maximum}; \
             raise the agent's limit (LimitNOFILE)"
        );
        return Err(Failure::new(Code::EFFECTIVE_CONFIG_DIFFERS, message));
    }
    let limit = Rlimit {
        current: Some(wanted),
        maximum,
    };
    // SAFETY: The closure makes one system call. It allocates nothing and takes no lock.
    unsafe { command.pre_exec(move || Ok(setrlimit(Resource::Nofile, limit)?)) };
    Ok(())
}

/// Loosens the umask of this process, which commands inherit, to at most 022. With a stricter one
/// such as 027, workers of another user could not read a new prefix.
fn loosen_umask() {
    let usual = Mode::from_raw_mode(0o022);
    // The mask can be read only by setting one. So the first call reads it, and the second sets
    // the final value: 027 becomes 022, and 002 stays.
    let previous = umask(usual);
    umask(previous & usual);
}

/// The working directory for Kong's commands. Under `kctl node-agent run`, the agent's own
/// directory is also Kong's.
pub(crate) fn default_directory() -> &'static Path {
    Path::new(if supervised::is_supervised() {
        "."
    } else {
        "/"
    })
}

/// Waits for the end of a command, and collects its output.
async fn wait(mut child: Child) -> io::Result<CommandOutput> {
    let stdout = tokio::spawn(read_bounded(child.stdout.take()));
    let stderr = tokio::spawn(read_bounded(child.stderr.take()));
    let status = child.wait().await?;
    Ok(CommandOutput {
        code: status.code(),
        stdout: finish_reading(stdout).await.into(),
        stderr: finish_reading(stderr).await.into(),
    })
}

async fn finish_reading(mut reader: tokio::task::JoinHandle<String>) -> String {
    let text = tokio::time::timeout(STREAM_GRACE, &mut reader).await;
    reader.abort();
    text.ok().and_then(Result::ok).unwrap_or_default()
}

async fn read_bounded(stream: Option<impl AsyncRead + Unpin>) -> String {
    let Some(mut stream) = stream else {
        return String::new();
    };
    let mut bytes = Vec::new();
    if (&mut stream)
        .take(MAX_OUTPUT)
        .read_to_end(&mut bytes)
        .await
        .is_ok()
    {
        // Drain the rest, or the command would block on a full pipe.
        let _broken = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
    }
    String::from_utf8_lossy_owned(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_command_gets_kongs_limit_on_open_files() {
        let own_limit = getrlimit(Resource::Nofile);
        let mut command = Command::new("/bin/sh");
        command.args(["-c", "ulimit -n"]);

        limit_open_files(&mut command, 321).unwrap();

        assert_eq!(command.output().await.unwrap().stdout, b"321\n");
        assert_eq!(getrlimit(Resource::Nofile), own_limit);
    }
}
