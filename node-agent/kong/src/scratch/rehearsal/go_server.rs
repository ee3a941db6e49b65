//! Runs the server of a plugin in Go for one Kong of a rehearsal. It shares nothing with the
//! servers of the node's Kong, and is not restarted.
//!
//! With a [`Seal`], it has no network and cannot write the node's files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kctl_conf_editor::dialect::KongVersion;
use kctl_host::process_group::{DEFAULT_PATH, ProcessGroup};
use kctl_host::rights::Rights;
use kctl_host::seal::{FileLimit, Seal, SealedProcess};
use kctl_package::go::{ServerOptions, working_dir};
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Failure;
use parking_lot::Mutex;
use rustix::process::{Signal, set_parent_process_death_signal};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::net::UnixStream;
use tokio::process::Command;

use super::GoPlugin;
use super::kong::MAX_LOG_BYTES;
use crate::process::plugin_servers::PluginServer;
use crate::scratch::share;
use crate::servers::keeper::PREFIX_FLAG;
use crate::servers::{IDLE_START_COMMAND, START_TIMEOUT, dump, needs_start_command};

const POLL_INTERVAL: Duration = Duration::from_millis(5);

type Output = Arc<Mutex<Vec<u8>>>;

impl GoPlugin {
    /// Kong's settings for its server in `directory`.
    pub(super) fn settings(&self, directory: &Path, kong: KongVersion) -> PluginServer {
        PluginServer {
            name: self.plugin.to_string(),
            socket: self.socket(directory),
            // kctl starts the server, but some Kongs ignore one without a start command.
            start: needs_start_command(kong).then(|| IDLE_START_COMMAND.into()),
            // Kong runs this for the plugin's schema. The file `dump` has the answer.
            query: Some(dump::build_query(&self.dump)),
        }
    }

    fn socket(&self, directory: &Path) -> PathBuf {
        directory.join(format!("{}.socket", self.plugin))
    }
}

/// Dropping it kills the server.
pub struct GoServer {
    pub plugin: PluginName,
    process: SealedProcess,
    output: Output,
}

impl GoServer {
    /// Starts the server as `user`, and waits until it listens in `directory`.
    pub async fn start(
        plugin: &GoPlugin,
        user: &Rights,
        directory: &Path,
        seal: Option<&Seal>,
    ) -> Result<Self, Failure> {
        let failure = |reason: String| {
            let message = format!("the server of {} does not start: {reason}", plugin.plugin);
            Failure::new(Code::PLUGIN_SERVER_DOWN, message)
        };
        let mut server = Self::spawn(plugin, user, directory, seal)
            .map_err(|error| failure(error.to_string()))?;

        let socket = plugin.socket(directory);
        tokio::time::timeout(START_TIMEOUT, server.wait_until_listening(&socket))
            .await
            .unwrap_or_else(|_| Err(format!("it does not listen after {START_TIMEOUT:?}")))
            .map_err(failure)?;
        Ok(server)
    }

    async fn wait_until_listening(&mut self, socket: &Path) -> Result<(), String> {
        while UnixStream::connect(socket).await.is_err() {
            // Check before the pause, so that the last output of an exited server can still arrive.
            let has_exited = self.has_exited();
            tokio::time::sleep(POLL_INTERVAL).await;
            if has_exited {
                return Err(format!("it exited. {}", self.take_output().trim()));
            }
        }
        Ok(())
    }

    fn spawn(
        plugin: &GoPlugin,
        user: &Rights,
        directory: &Path,
        seal: Option<&Seal>,
    ) -> io::Result<Self> {
        let mut command = build_command(plugin, user, directory)?;
        let mut process = match seal {
            // `AtOnce` restricts the access to files before the executable starts.
            Some(seal) => seal.spawn(command, FileLimit::AtOnce)?,
            None => {
                // Without a seal, nothing is denied, so `was_refused` stays false.
                let (child, group) = ProcessGroup::spawn(&mut command)?;
                SealedProcess {
                    child,
                    group,
                    was_refused: Arc::default(),
                }
            }
        };

        let output = Output::default();
        tokio::spawn(collect(process.child.stdout.take(), Arc::clone(&output)));
        tokio::spawn(collect(process.child.stderr.take(), Arc::clone(&output)));
        Ok(Self {
            plugin: plugin.plugin.clone(),
            process,
            output,
        })
    }

    pub fn has_exited(&mut self) -> bool {
        !matches!(self.process.child.try_wait(), Ok(None))
    }

    pub fn has_asked_for_network(&self) -> bool {
        self.process.was_refused.load(Ordering::Relaxed)
    }

    /// What it has printed since the last call.
    pub fn take_output(&self) -> String {
        String::from_utf8_lossy_owned(std::mem::take(&mut *self.output.lock()))
    }
}

/// The command that runs the server as `user`, with its socket in `directory`.
fn build_command(plugin: &GoPlugin, user: &Rights, directory: &Path) -> io::Result<Command> {
    // `dump`, the file in which the plugin describes itself, is in the release's top directory.
    let release_dir = plugin.dump.with_file_name("");
    let options = ServerOptions::read(&release_dir)?;
    // A server opens the data files of its release by relative paths.
    let start_dir = if options.files.is_empty() {
        directory
    } else {
        working_dir(&plugin.executable)
    };
    let mut command = user.command(&plugin.executable, start_dir);
    command
        .arg(PREFIX_FLAG)
        .arg(directory)
        .args(options.args())
        .env("PATH", DEFAULT_PATH)
        .envs(&plugin.variables)
        .env("TMPDIR", directory);
    end_with_parent(&mut command);
    share::limit_memory(&mut command);
    Ok(command)
}

/// Lets the kernel kill the server if the agent is killed. Nothing else would find it then.
#[expect(unsafe_code, reason = "only the child can ask for this")]
fn end_with_parent(command: &mut Command) {
    // SAFETY: The closure only makes a system call.
    unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
}

async fn collect(stream: Option<impl AsyncRead + Unpin>, output: Output) {
    let Some(mut stream) = stream else { return };
    let mut chunk = [0; 1024];
    while let Ok(length @ 1..) = stream.read(&mut chunk).await {
        let mut output = output.lock();
        if output.len() < MAX_LOG_BYTES {
            output.extend_from_slice(&chunk[..length]);
        }
    }
}
