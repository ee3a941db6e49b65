//! `kctl doctor --fix`: carries out the repairs of findings. It uses the agent's own code to edit
//! kong.conf, reload Kong and check the result.
//!
//! 1. Fix permissions, pid files and processes.
//! 2. Run migrations, if the user permits that.
//! 3. Make all edits of kong.conf in memory, and test the result in a scratch Kong.
//! 4. Write the file and reload. If the real Kong rejects it, restore the previous file.
//!
//! Repairs delete nothing but a stale pid file, change no entities and start no Kong.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kctl_agent_core::gateway::{Changes as _, Preflight};
use kctl_agent_core::wanted::WantedPlugins;
use kctl_conf_editor::dialect::{PreflightSupport, ReloadMethod};
use kctl_conf_editor::kong_conf::{ConfChange, ManagedLuaPath};
use kctl_conf_editor::node_conf::NodeConf;
use kctl_host::durable::make_directories;
use kctl_host::guarded::{self, Place};
use kctl_host::rights::Rights;
use kctl_kong::conf::file::ConfFile;
use kctl_kong::conf::rendered;
use kctl_kong::config::{Apply, KongConfig};
use kctl_kong::environment::Environment;
use kctl_kong::installation::cli::Cli;
use kctl_kong::installation::migrations::{Migrations, custom_plugins};
use kctl_kong::logs::subject::find_plugin_name;
use kctl_kong::process::ProcessTree;
use kctl_kong_adapter::{Kong, Limits};
use kctl_shared::codes::Code;
use kctl_shared::runtime::Poller;
use kctl_shared::spec::Failure;
use rustix::process::{Pid, Signal};

use super::gather::{KongLocation, boot_scratch_kong, prepared_env, remove_plugin};
use super::origin::keys_from_environment;
use super::{Facts, Finding, LineEdit, Repair, checks, lines};

/// How long to wait for old workers after the reload.
const OLD_WORKER_TIMEOUT: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Migrations may take so many times as long as another of Kong's commands.
const MIGRATION_TIME_FACTOR: u32 = 5;
/// How many plugins may be left out, because a corrected line lists them and they do not load.
const MAX_LEFT_OUT: usize = 5;
/// How many further mistakes are corrected that only appear after a correction.
const MAX_FOLLOW_UP_CORRECTIONS: usize = 5;

/// Carries out the repairs of `findings`; `migrate` permits the one that changes the database.
/// Returns the errors of plugins that a repair had added to the list and that were left out again.
///
/// # Errors
/// The first repair that failed; those before it are done.
pub async fn repair(
    location: &KongLocation,
    facts: &Facts,
    findings: &[Finding],
    migrate: bool,
    progress: &(dyn Fn(&str) + Sync),
) -> Result<Vec<Failure>, Failure> {
    let repairs: Vec<&Repair> = findings
        .iter()
        .filter_map(|finding| finding.repair.as_ref())
        .collect();
    for repair in &repairs {
        apply_direct_repair(repair)?;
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
    // A corrected line may enable plugins that the node does not have. Leave these out one by one.
    let mut left_out = Vec::new();
    while let Err(failure) = repairer.test_load(&new_text).await {
        if left_out.len() >= MAX_LEFT_OUT {
            return Err(failure);
        }
        let Some(shorter) = repairer.drop_new_missing_plugin(&new_text, &failure) else {
            return Err(failure);
        };
        new_text = shorter;
        left_out.push(failure);
    }

    progress("loading kong.conf and proving it");
    repairer.write_and_reload(&new_text).await?;
    Ok(left_out)
}

/// Carries out the part of a repair that needs neither kong.conf nor Kong.
fn apply_direct_repair(repair: &Repair) -> Result<(), Failure> {
    let failed = |path: &Path| {
        let path = path.display().to_string();
        move |error: std::io::Error| Failure::new(Code::REPAIR_FAILED, format!("{path}: {error}"))
    };
    match repair {
        Repair::Readable(paths) => paths.iter().try_for_each(|path| {
            Place::to_change(path)
                .and_then(|place| place.make_readable())
                .map_err(failed(path))
        }),
        Repair::Owner { path, user } => {
            // The group comes from the user's account, if there is one.
            let fallback_group = *user;
            change_prefix_owner(path, &Rights::of_owner((*user, fallback_group)))
                .map_err(failed(path))
        }
        Repair::RemoveFile(path) => match guarded::remove_file(path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(failed(path)(error)),
            _ => Ok(()),
        },
        Repair::Continue(pid) => signal(*pid, Signal::CONT),
        Repair::End(pids) => pids.iter().try_for_each(|pid| signal(*pid, Signal::TERM)),
        // `Repairer` carries these out.
        Repair::List { .. } | Repair::Lines(_) | Repair::Load | Repair::Migrate => Ok(()),
    }
}

/// Makes Kong's user the owner of the prefix and of the files that Kong has rendered there. Other
/// files keep their owner, because they may be root's private keys.
fn change_prefix_owner(prefix: &Path, owner: &Rights) -> std::io::Result<()> {
    let directory = Place::inside(prefix)?;
    directory.check_writable()?;
    directory.give_to(owner)?;
    for entry in directory.entries()? {
        let name = entry.name().to_string_lossy();
        let is_kongs = rendered::is_rendered_by_kong(&name)
            || [".kong_", "kong.", ".ca_combined"]
                .iter()
                .any(|start| name.starts_with(start));
        if is_kongs && entry.metadata()?.is_file() {
            entry.give_to(owner)?;
        }
    }
    Ok(())
}

fn signal(pid: i32, signal: Signal) -> Result<(), Failure> {
    let Some(pid) = Pid::from_raw(pid) else {
        return Ok(());
    };
    match rustix::process::kill_process(pid, signal) {
        // The process has exited already.
        Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
        Err(error) => Err(Failure::new(
            Code::REPAIR_FAILED,
            format!("cannot signal process {pid:?}: {error}"),
        )),
    }
}

/// Carries out the repairs that need kong.conf and Kong's commands.
struct Repairer<'a> {
    location: &'a KongLocation,
    facts: &'a Facts,
    file: ConfFile,
    cli: Cli,
    environment: Environment,
    lua_dir: PathBuf,
    managed_path: ManagedLuaPath,
    /// A temporary state directory, because the Kong adapter needs one.
    state: tempfile::TempDir,
}

impl<'a> Repairer<'a> {
    fn new(location: &'a KongLocation, facts: &'a Facts) -> Result<Self, Failure> {
        let file = ConfFile::read(&location.conf, facts.dialect.grammar)?;
        let cli = location.cli(&facts.prefix);
        cli.check_can_read(&location.conf)?;
        file.check_readable_by(|| cli.identity.clone())?;
        let env = prepared_env(Ok(&file), facts).ok();
        // Keep the settings that come from outside the file; take all others from the file.
        let environment = env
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

    /// The file with the edits of all repairs.
    fn edit_conf(&self, repairs: &[&Repair]) -> Result<Vec<u8>, Failure> {
        let mut edits = Vec::new();
        let mut change = ConfChange {
            // Keep kctl's own entry in the Lua path.
            link_dir: self.file.conf.link_dir(&self.managed_path),
            ..ConfChange::default()
        };
        for repair in repairs {
            match repair {
                Repair::Lines(lines) => edits.extend(lines.iter().cloned()),
                Repair::List { add, remove } => {
                    change.add.extend(add.iter().cloned());
                    change.remove.extend(remove.iter().cloned());
                }
                _ => {}
            }
        }
        let mut text = apply_line_edits(&self.file.text, &edits);
        if !edits.is_empty() {
            text = self.correct_follow_up_mistakes(text);
        }

        // If one repair adds a name and another removes it, the name stays.
        change.remove.retain(|name| !change.add.contains(name));
        // Kong may have ignored the corrected line so far, and loaded its default, `bundled`. Keep
        // these plugins enabled.
        let edited_conf = NodeConf::parse(&text, self.facts.dialect.grammar)?;
        if lists_bundled(&self.file.conf) == Some(true)
            && lists_bundled(&edited_conf) == Some(false)
        {
            change.add.insert("bundled".into());
        }
        if change.add.is_empty() && change.remove.is_empty() {
            return Ok(text);
        }
        edited_conf.edit(&change, &self.managed_path)
    }

    /// Corrects mistakes that only appear after a correction, such as quotation marks after a
    /// misspelt key. The file would not load with them. Mistakes that need consent stay.
    fn correct_follow_up_mistakes(&self, mut text: Vec<u8>) -> Vec<u8> {
        for _ in 0..MAX_FOLLOW_UP_CORRECTIONS {
            let Some(edits) = self.find_automatic_edits(&text) else {
                break;
            };
            text = apply_line_edits(&text, &edits);
        }
        text
    }

    /// Runs the checks of kong.conf on `text`. Returns the first repair of lines that needs no
    /// consent.
    fn find_automatic_edits(&self, text: &[u8]) -> Option<Vec<LineEdit>> {
        let parsed = NodeConf::parse(text, self.facts.dialect.grammar).ok()?;
        let conf = self
            .facts
            .conf()?
            .clone()
            .with_text(&parsed, lines::scan(text));
        let facts = Facts {
            conf: Some(Ok(conf)),
            ..self.facts.clone()
        };
        checks::conf::check(&facts)
            .into_iter()
            .find_map(|finding| match finding.repair {
                Some(Repair::Lines(edits)) if !finding.asks => Some(edits),
                _ => None,
            })
    }

    /// The file without the plugin that Kong rejects, if the node never had it and nothing uses it.
    /// Such a plugin comes from a line that Kong ignored until now.
    fn drop_new_missing_plugin(&self, text: &[u8], failure: &Failure) -> Option<Vec<u8>> {
        let name = find_plugin_name(&failure.message)?;
        let conf = NodeConf::parse(text, self.facts.dialect.grammar).ok()?;
        let was_listed = self.facts.is_in_conf(&name)
            || self
                .facts
                .prepared()
                .is_some_and(|prepared| prepared.names.contains(&name));
        let is_new = !was_listed && conf.plugins().is_ok_and(|names| names.contains(&name));
        let is_unused = self
            .facts
            .in_use()
            .is_some_and(|used| !used.contains(&name));
        if !(is_new && is_unused && failure.code == Code::NO_HANDLER) {
            return None;
        }
        remove_plugin(&conf, &name, &self.managed_path).ok()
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
            // Starting Kong also prepares it.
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
            // After a failed restart no Kong runs.
            ReloadMethod::Restart => {
                let previous = WantedPlugins {
                    link_dir: self.file.conf.link_dir(&self.managed_path),
                    ..WantedPlugins::default()
                };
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

/// Whether the list of plugins has `bundled`; `None` if the list cannot be read.
fn lists_bundled(conf: &NodeConf) -> Option<bool> {
    Some(conf.plugins().ok()?.iter().any(|name| name == "bundled"))
}

/// The folder for copies of kong.conf: the agent's own, or one in the user's state directory.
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
    if let Some(home) = std::env::var_os("XDG_STATE_HOME")
        .map(PathBuf::from)
        .filter(|home| guarded::find_exposure(home).is_none())
    {
        return Ok(home.join("kctl/backup"));
    }

    // Any user can take this name first, so check who owns the directory.
    let usual = std::env::temp_dir().join(format!("kctl-backup-{uid}"));
    if make_directories(&usual)
        .and_then(|()| fs::symlink_metadata(&usual))
        .is_ok_and(|found| found.is_dir() && found.uid() == uid)
    {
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

/// Replaces or deletes whole lines and leaves every other byte unchanged.
fn apply_line_edits(text: &[u8], edits: &[LineEdit]) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    for (index, line) in text.split_inclusive(|b| *b == b'\n').enumerate() {
        let Some(edit) = edits.iter().find(|edit| edit.number == index + 1) else {
            out.extend_from_slice(line);
            continue;
        };
        if let Some(new_text) = &edit.new_text {
            out.extend_from_slice(new_text.as_bytes());
            // Keep the line's own ending.
            let ending_length = line
                .iter()
                .rev()
                .take_while(|byte| matches!(byte, b'\r' | b'\n'))
                .count();
            out.extend_from_slice(&line[line.len() - ending_length..]);
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use kctl_conf_editor::dialect::Grammar;

    #[test]
    fn only_the_lines_named_change() {
        let text = b"a = 1\r\n# c\nplugin = x\nb = 2";
        let edits = [
            LineEdit::replace(3, "plugins = x".to_owned()),
            LineEdit::delete(1),
        ];
        assert_eq!(apply_line_edits(text, &edits), b"# c\nplugins = x\nb = 2");
        assert_eq!(
            apply_line_edits(text, &[LineEdit::replace(1, "z = 3".into())]),
            b"z = 3\r\n# c\nplugin = x\nb = 2"
        );
    }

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
