//! Runs this machine's Kong executable from a temporary directory, for `plugin export` and `plugin
//! try`. So neither touches a Kong that runs here.
//!
//! Both reuse the agent's code. There, a [`KongIdentity`] holds the user and the environment
//! variables with which Kong's commands run.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kctl_client::output::prefix_lines;
use kctl_client::{CliError, CommandOutcome};
use kctl_conf_editor::dialect::Dialect;
use kctl_kong::admin_api::AdminCredentials;
use kctl_kong::config::KongConfig;
use kctl_kong::environment::Environment;
use kctl_kong::identity::{IdentitySource, KongIdentity, KongPaths};
use kctl_kong::installation::cli::KongCli;
use kctl_kong::installation::locate;
use kctl_kong::process::{self, ProcessTree};
use kctl_kong::scratch::launcher::Launcher;
use kctl_kong_adapter::{Kong, Limits};
use kctl_node_agent::config::default_state_dir;
use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};

/// The kong.conf of a temporary Kong, without the plugins.
const BASE_SETTINGS: &str = "database = off\nanonymous_reports = off\n";

/// A Kong executable with a kong.conf and a prefix of its own. Dropping it deletes them.
#[derive(Debug)]
pub struct TemporaryKong {
    /// The agent's adapter, to which the work directory looks like a node whose Kong is down.
    pub adapter: Kong,
    config: KongConfig,
    work_dir: TempDir,
}

impl TemporaryKong {
    pub fn of_executable(bin: PathBuf) -> io::Result<Self> {
        Ok(Self::new(bin, create_work_dir()?))
    }

    /// Uses kctl's imitation of Kong, which is this executable under the name `kong`.
    pub fn of_stand_in() -> io::Result<Self> {
        let work_dir = create_work_dir()?;
        let link = work_dir.path().join("kong");
        symlink(std::env::current_exe()?, &link)?;
        Ok(Self::new(link, work_dir))
    }

    fn new(bin: PathBuf, work_dir: TempDir) -> Self {
        let config = describe_as_node(bin, work_dir.path());
        Self {
            adapter: Kong::without_cleanup(config.clone(), Limits::default()),
            config,
            work_dir,
        }
    }

    pub fn work_dir(&self) -> &Path {
        self.work_dir.path()
    }

    pub fn write_conf(&self, settings: &BTreeMap<String, String>) -> io::Result<()> {
        fs::write(&self.config.conf, render_conf(settings))
    }

    /// Kong's command line, with the variables of the user's shell for plugins to read.
    pub fn cli_with_users_variables(&self) -> KongCli {
        let identity = self.adapter.identity();
        // The adapter reads the variables from Kong's master process, but none runs here. So use
        // those of this process. `likely_variables` never passes root's variables to another user.
        let with_variables = KongIdentity {
            variables: identity.likely_variables(),
            ..Arc::unwrap_or_clone(identity)
        };
        KongCli::new(&self.config.bin, Arc::new(with_variables))
    }

    /// What a rehearsal needs to start this Kong. It gets no settings from `KONG_*` variables
    /// besides `settings`.
    pub fn launcher<'a>(
        &'a self,
        cli: &'a KongCli,
        dialect: Dialect,
        settings: &'a Environment,
    ) -> Launcher<'a> {
        let limits = Limits::default();
        Launcher {
            cli,
            dialect,
            prefix: &self.config.prefix,
            // Lua also searches the working directory. If that were the user's, Kong could load
            // modules from there, and so hide that the release lacks them.
            working_dir: self.work_dir(),
            environment: settings,
            timeout: limits.command,
            required_memory: limits.scratch_memory,
        }
    }
}

/// Creates a work directory with a kong.conf.
pub fn create_work_dir() -> io::Result<TempDir> {
    let work_dir = tempfile::tempdir()?;
    let conf = work_dir.path().join("kong.conf");
    fs::write(&conf, BASE_SETTINGS)?;
    // Kong's workers may run as another user.
    fs::set_permissions(work_dir.path(), Permissions::from_mode(0o755))?;
    fs::set_permissions(&conf, Permissions::from_mode(0o644))?;
    Ok(work_dir)
}

fn describe_as_node(bin: PathBuf, work_dir: &Path) -> KongConfig {
    let may_run_as_this_user = !must_drop_root_for(&bin);
    KongConfig {
        // With this, the adapter runs Kong's commands as this process's user. Without it, it looks
        // for the user of Kong.
        starts_kong: may_run_as_this_user,
        bin,
        conf: work_dir.join("kong.conf"),
        prefix: work_dir.join("prefix"),
        nginx_conf: None,
        state_dir: work_dir.join("state"),
        // An agent would keep releases here. It stays empty: commands write their own Lua trees.
        lua_dir: work_dir.join("releases"),
        preflight: Default::default(),
        apply: Default::default(),
        credentials: AdminCredentials::new(None, None, None),
        former_lua_dir: None,
        server_env: Default::default(),
    }
}

/// The kong.conf of a temporary Kong with these settings.
pub fn render_conf(settings: &BTreeMap<String, String>) -> String {
    BASE_SETTINGS.to_owned() + &render_settings(settings)
}

/// Settings as lines of a kong.conf.
pub fn render_settings(settings: &BTreeMap<String, String>) -> String {
    let lines = settings
        .iter()
        .map(|(key, value)| format!("{key} = {}", value.replace('#', r"\#")));
    prefix_lines("", lines)
}

/// Drops `work` when a signal arrives, which stops its temporary Kong. That Kong does not get the
/// terminal's signals itself.
pub async fn unless_interrupted<T>(
    work: impl Future<Output = CommandOutcome<T>>,
) -> CommandOutcome<T> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    tokio::select! {
        outcome = work => outcome,
        _ = interrupt.recv() => Err(CliError::Interrupted),
        _ = terminate.recv() => Err(CliError::Interrupted),
        _ = hangup.recv() => Err(CliError::Interrupted),
    }
}

/// Whether this process is root, while this machine's Kong is known to run as another user.
fn must_drop_root_for(bin: &Path) -> bool {
    let drops_root_in = |prefix: PathBuf| {
        let paths = KongPaths {
            bin,
            conf: &locate::conf(),
            prefix: &prefix,
            state_dir: &default_state_dir(),
        };
        let identity = KongIdentity::find(paths, ProcessTree::of(&prefix).as_ref());
        let is_user_known = identity.source != IdentitySource::Guess;
        identity.rights.drops_root() && is_user_known
    };
    let prefixes_of_running_kongs = process::prefixes();
    prefixes_of_running_kongs
        .into_iter()
        .chain([locate::DEFAULT_PREFIX.into()])
        .any(drops_root_in)
}
