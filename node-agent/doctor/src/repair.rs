//! `kctl doctor --fix`: carries out the repairs of findings. It uses the agent's own code to edit
//! kong.conf, reload Kong and check the result.
//!
//! 1. Fix permissions, pid files and processes.
//! 2. Run migrations, if the user permits that.
//! 3. Make all edits of kong.conf in memory, and test the result in a temporary (scratch) Kong.
//! 4. Write the file and reload. If the real Kong rejects it, restore the previous file.
//!
//! Repairs delete nothing but a stale pid file, change no entities, and leave a stopped Kong down.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod direct;
mod edits;

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kctl_conf_editor::dialect::{PreflightSupport, ReloadMethod};
use kctl_conf_editor::kong_conf::ManagedLuaPath;
use kctl_conf_editor::node_conf::NodeConf;
use kctl_host::durable::make_directories;
use kctl_host::guarded;
use kctl_kong::conf::file::ConfFile;
use kctl_kong::config::{Apply, KongConfig};
use kctl_kong::environment::Environment;
use kctl_kong::installation::cli::KongCli;
use kctl_kong::installation::migrations::{Migrations, custom_plugins};
use kctl_kong::logs::subject::find_plugin_name;
use kctl_kong::process::ProcessTree;
use kctl_kong_adapter::{Kong, Limits};
use kctl_protocol::codes::Code;
use kctl_protocol::runtime::Poller;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::{PluginListChanges as _, Preflight};
use kctl_reconcile::wanted::WantedPlugins;

use super::gather::{KongLocation, boot_scratch_kong, prepared_env, remove_plugin};
use super::origin::keys_from_environment;
use super::{DoctorFacts, DoctorFinding, Repair};

/// How long to wait for old workers after the reload.
const OLD_WORKER_TIMEOUT: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout of migrations, as a multiple of the timeout of Kong's other commands.
const MIGRATION_TIME_FACTOR: u32 = 5;
/// Correcting a line that Kong has ignored, such as `plugin = a,b`, may enable plugins that the
/// node lacks. At most this many of them are taken off the list again.
const MAX_LEFT_OUT: usize = 5;

/// Carries out the repairs of `findings`; `migrate` permits the one that changes the database.
/// Returns the errors of plugins that a repair had added to the list and that were left out again.
///
/// # Errors
/// The first repair that failed; those before it are done.
pub async fn repair(
    location: &KongLocation,
    facts: &DoctorFacts,
    findings: &[DoctorFinding],
    migrate: bool,
    progress: &(dyn Fn(&str) + Sync),
) -> Result<Vec<Failure>, Failure> {
    let repairs: Vec<&Repair> = findings
        .iter()
        .filter_map(|finding| finding.repair.as_ref())
        .collect();
    // Permissions, pid files and processes need neither kong.conf nor Kong's commands.
    for repair in &repairs {
        direct::apply_direct_repair(repair)?;
    }
    let needs_kong_conf = repairs.iter().any(|repair| repair.needs_file());
    if !needs_kong_conf {
        return Ok(Vec::new());
    }

    let repairer = Repairer::new(location, facts)?;
    if migrate && repairs.contains(&&Repair::Migrate) {
        progress("kong migrations up");
        repairer.migrate().await?;
    }
    let needs_reload = repairs.iter().any(|repair| repair.loads());
    if !needs_reload {
        return Ok(Vec::new());
    }

    // The reload must not switch Kong to another nginx template.
    repairer.kong().check_keeps_template().await?;
    let mut new_text = repairer.edit_conf(&repairs)?;
    progress("the new kong.conf in a scratch Kong");
    let left_out = repairer.shorten_until_loadable(&mut new_text).await?;

    progress("loading kong.conf and proving it");
    repairer.write_and_reload(&new_text).await?;
    Ok(left_out)
}

/// Carries out the repairs that need kong.conf and Kong's commands.
struct Repairer<'a> {
    location: &'a KongLocation,
    facts: &'a DoctorFacts,
    file: ConfFile,
    cli: KongCli,
    /// The `KONG_…` variables with which the running Kong overrides kong.conf.
    environment: Environment,
    /// The directory in which kctl keeps releases.
    lua_dir: PathBuf,
    /// Recognizes the entries of the Lua path that lead into `lua_dir`.
    managed_path: ManagedLuaPath,
    /// A temporary state directory, because the Kong adapter needs one.
    state: tempfile::TempDir,
}

impl<'a> Repairer<'a> {
    fn new(location: &'a KongLocation, facts: &'a DoctorFacts) -> Result<Self, Failure> {
        let file = ConfFile::read(&location.conf, facts.dialect.grammar)?;
        let cli = location.cli(&facts.prefix);
        cli.check_can_read(&location.conf)?;
        file.check_readable_by(|| cli.identity.clone())?;
        let settings_in_prefix = prepared_env(Ok(&file), facts).ok();
        // Keep the settings that come from outside the file; take all others from the file.
        let environment = settings_in_prefix
            .as_ref()
            .map(|env| env.as_environment(&keys_from_environment(facts)))
            .unwrap_or_default();
        let lua_dir = lua_dir(&file.conf).unwrap_or_else(|| "/opt/kctl".into());
        Ok(Self {
            location,
            facts,
            cli,
            environment,
            managed_path: ManagedLuaPath::new(&lua_dir),
            lua_dir,
            state: tempfile::tempdir()
                .map_err(|e| Failure::new(Code::SCRATCH_FAILED, e.to_string()))?,
            file,
        })
    }

    /// Tests the kong.conf `text` in a scratch Kong. A corrected line may enable plugins that the
    /// node does not have. Removes these from `text` one by one, and returns their errors.
    async fn shorten_until_loadable(&self, text: &mut Vec<u8>) -> Result<Vec<Failure>, Failure> {
        let mut left_out = Vec::new();
        while let Err(failure) = self.test_load(text).await {
            if left_out.len() >= MAX_LEFT_OUT {
                return Err(failure);
            }
            let Some(shorter) = self.drop_new_missing_plugin(text, &failure) else {
                return Err(failure);
            };
            *text = shorter;
            left_out.push(failure);
        }
        Ok(left_out)
    }

    /// The file without the plugin that Kong cannot find. `None` if `failure` is another error, or
    /// if the plugin must stay.
    fn drop_new_missing_plugin(&self, text: &[u8], failure: &Failure) -> Option<Vec<u8>> {
        if failure.code != Code::NO_HANDLER {
            return None;
        }
        let name = find_plugin_name(&failure.message)?;
        let conf = NodeConf::parse(text, self.facts.dialect.grammar).ok()?;
        let is_listed = conf.plugins().is_ok_and(|names| names.contains(&name));
        if is_listed && self.is_new_and_unused(&name) {
            remove_plugin(&conf, &name, &self.managed_path).ok()
        } else {
            None
        }
    }

    /// Whether the plugin was not listed before the repair, and certainly has no configuration.
    fn is_new_and_unused(&self, name: &str) -> bool {
        if self.facts.is_in_conf(name) {
            return false;
        }
        if let Some(prepared) = self.facts.prepared()
            && prepared.plugin_names.iter().any(|listed| listed == name)
        {
            return false;
        }
        self.facts.in_use().is_some_and(|used| !used.contains(name))
    }

    /// Starts a scratch Kong with the kong.conf `text`, if this version of Kong allows that.
    async fn test_load(&self, text: &[u8]) -> Result<(), Failure> {
        if self.facts.dialect.preflight_support == PreflightSupport::None {
            return Ok(());
        }
        let outcome = boot_scratch_kong(
            self.location,
            &self.cli,
            self.facts,
            &self.environment,
            text,
        )
        .await;
        match outcome {
            // `init_worker` may need the database, which a scratch Kong does not have.
            Err(failure)
                if failure.code == Code::INIT_WORKER_FAILED && self.facts.database.is_used =>
            {
                Ok(())
            }
            verdict => verdict.map(drop),
        }
    }

    /// Builds the agent's adapter for this node's Kong.
    fn kong(&self) -> Kong {
        let config = KongConfig {
            bin: self.location.bin.clone(),
            conf: self.location.conf.clone(),
            prefix: self.facts.prefix.clone(),
            nginx_conf: self.location.nginx_conf.clone(),
            state_dir: self.state.path().to_path_buf(),
            lua_dir: self.lua_dir.clone(),
            preflight: Preflight::Boot,
            apply: Apply::default(),
            credentials: self.location.credentials.clone(),
            former_lua_dir: None,
            starts_kong: false,
            server_env: Default::default(),
        };
        Kong::without_cleanup(
            config,
            Limits {
                command: self.location.limit,
                ..Limits::default()
            },
        )
    }

    /// Writes `text` to kong.conf, and makes a running Kong load it.
    async fn write_and_reload(&self, text: &[u8]) -> Result<(), Failure> {
        let backup_dir = choose_backup_dir()?;
        if text != self.file.text {
            self.file.replace_with_backup(text, &backup_dir)?;
        }

        let kong = self.kong();
        if ProcessTree::of(&self.facts.prefix).is_none() {
            // Kong is down. Its next start reads the new file.
            return Ok(());
        }
        let Err(failure) = kong.reload_current_conf(&self.environment).await else {
            self.wait_for_old_workers().await;
            return Ok(());
        };

        // The reload has failed. Restore kong.conf, unless it was not changed.
        if text == self.file.text {
            return Err(failure);
        }

        let outcome = match self.restore_conf(&kong, &backup_dir).await {
            Ok(()) => "the previous kong.conf was restored".to_owned(),
            Err(other) => format!(
                "the previous kong.conf could not be restored ({other}); a copy is in {}",
                backup_dir.display()
            ),
        };
        Err(Failure {
            message: format!("{outcome}; the reload failed: {}", failure.message),
            ..failure
        })
    }

    /// Restores the previous kong.conf after Kong has rejected the new one.
    async fn restore_conf(&self, kong: &Kong, backup_dir: &Path) -> Result<(), Failure> {
        let current = ConfFile::read(&self.location.conf, self.facts.dialect.grammar)?;
        current.replace_with_backup(&self.file.text, backup_dir)?;
        match self.facts.dialect.reload_method {
            ReloadMethod::Reload => kong.prepare_prefix(&self.environment).await,
            // After a failed restart no Kong runs, so it must be started with the previous file.
            ReloadMethod::Restart => {
                let previous = WantedPlugins {
                    link_dir: self.file.conf.link_dir(&self.managed_path),
                    ..WantedPlugins::default()
                };
                // The closure discards the reports of progress.
                kong.roll_back(&previous, &|_| {}).await
            }
        }
    }

    /// Waits for idle workers of the previous configuration, which exit within a few seconds.
    async fn wait_for_old_workers(&self) {
        let has_old_workers = || {
            ProcessTree::of(&self.facts.prefix).is_some_and(|tree| tree.draining().next().is_some())
        };
        let poller = Poller::every(POLL_INTERVAL).for_at_most(OLD_WORKER_TIMEOUT);
        poller.until(|| !has_old_workers()).await;
    }

    /// Migrates the plugins that do not come with Kong.
    async fn migrate(&self) -> Result<(), Failure> {
        let migrations = Migrations {
            cli: &self.cli,
            // Migrations run in a temporary prefix whose name is derived from this path. The suffix
            // keeps that name apart from the agent's, because a starting agent deletes its own.
            prefix: &self.facts.prefix.join("doctor"),
            conf: &self.file.text,
            environment: self.environment.clone(),
            dialect: self.facts.dialect.clone(),
            limit: self.location.limit * MIGRATION_TIME_FACTOR,
            planned: custom_plugins(&self.file.text, &self.facts.dialect)?,
        };
        // Unlike the agent, the doctor keeps no record of unfinished migrations.
        let record_unfinished = || Ok(());
        migrations.up(record_unfinished).await
    }
}

/// The folder for copies of kong.conf: the agent's own if root runs this, else one in the user's
/// state directory, else a temporary one.
#[expect(
    clippy::disallowed_methods,
    reason = "the variable only chooses a directory"
)]
fn choose_backup_dir() -> Result<PathBuf, Failure> {
    let state = Path::new("/var/lib/kctl-node-agent");
    if state.is_dir() && rustix::process::geteuid().is_root() {
        return Ok(state.join("backup"));
    }

    let uid = rustix::process::geteuid().as_raw();
    if let Some(home) = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from) {
        let others_can_change_it = guarded::find_exposure(&home).is_some();
        if !others_can_change_it {
            return Ok(home.join("kctl/backup"));
        }
    }
    make_temporary_backup_dir(&std::env::temp_dir(), uid)
}

/// Creates `kctl-backup-UID` in the temporary directory, or else a folder with a random name.
fn make_temporary_backup_dir(temp_dir: &Path, uid: u32) -> Result<PathBuf, Failure> {
    // Any user can take this name first, so check who owns the directory.
    let usual = temp_dir.join(format!("kctl-backup-{uid}"));
    let metadata = make_directories(&usual).and_then(|()| fs::symlink_metadata(&usual));
    let is_own_directory = metadata.is_ok_and(|entry| entry.is_dir() && entry.uid() == uid);
    if is_own_directory {
        return Ok(usual);
    }
    let other = tempfile::TempDir::with_prefix("kctl-backup-");
    other
        .map(tempfile::TempDir::keep)
        .map_err(|error| Failure::new(Code::SCRATCH_FAILED, error.to_string()))
}

/// Finds the directory in which kctl keeps releases, from kctl's own entry in the file's Lua path:
/// `/opt/kctl/gen/7/?.lua` gives `/opt/kctl`.
fn lua_dir(conf: &NodeConf) -> Option<PathBuf> {
    let path = conf.get("lua_package_path")?;
    path.split(';').find_map(|entry| {
        let directory = Path::new(entry.strip_suffix("/?.lua")?);
        let link_dirs = directory
            .parent()
            .filter(|parent| parent.ends_with("gen"))?;
        let is_numbered = directory.file_name()?.to_str()?.parse::<u64>().is_ok();
        is_numbered.then_some(link_dirs.parent()?.to_path_buf())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use kctl_conf_editor::dialect::Grammar;

    #[test]
    fn lua_dir_is_read_from_the_lua_path() {
        let text = |path: &str| format!("lua_package_path = {path}\n");
        let conf = |path: &str| NodeConf::parse(text(path).as_bytes(), Grammar::default()).unwrap();
        assert_eq!(
            lua_dir(&conf(
                "/opt/kctl/gen/7/?.lua;/opt/kctl/gen/7/?/init.lua;./?.lua"
            )),
            Some("/opt/kctl".into())
        );
        assert_eq!(lua_dir(&conf("/srv/gen/x/?.lua;./?.lua")), None);
    }
}
