//! Carries out the repairs of findings, with the agent's own code for editing, preparing, reloading and proving.
//!
//! A new kong.conf must first load in a scratch Kong. If the real Kong then rejects it, the previous file is restored.
//! Repairs delete nothing but a stale pid file, change no entities and start no Kong.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kctl_conf_editor::dialect::{PreflightSupport, ReloadMethod};
use kctl_conf_editor::kong_conf::{ConfChange, ManagedLuaPath};
use kctl_conf_editor::node_conf::NodeConf;
use kctl_node_agent::durable::make_directories;
use kctl_node_agent::gateway::conf::effective::Environment;
use kctl_node_agent::gateway::conf::file::ConfFile;
use kctl_node_agent::gateway::conf::rendered;
use kctl_node_agent::gateway::installation::cli::Cli;
use kctl_node_agent::gateway::installation::migrations::{Migrations, custom_plugins};
use kctl_node_agent::gateway::kong::{Apply, Kong, KongConfig, Limits};
use kctl_node_agent::gateway::logs::subject::subject;
use kctl_node_agent::gateway::process::ProcessTree;
use kctl_node_agent::gateway::{Changes as _, Preflight, WantedPlugins};
use kctl_node_agent::guarded::{self, Place};
use kctl_node_agent::rights::Rights;
use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;
use rustix::process::{Pid, Signal};

use super::gather::{KongLocation, boot, prepared_env, remove_plugin};
use super::origin::from_outside;
use super::{Facts, Finding, Repair, checks, lines};

const TURNOVER: Duration = Duration::from_secs(6);
const POLL: Duration = Duration::from_millis(100);

/// How many plugins may be left out, one after the other, because a corrected line lists them and they do not load.
/// Also limits how many further mistakes are corrected that only appear after a correction.
const MOST_LEFT_OUT: usize = 5;

/// Carries out the repairs of `findings`; `migrate` permits the one that changes the database. Returns the errors of
/// plugins that a repair had added to the list and that were left out again.
///
/// # Errors
/// The first repair that failed; those before it are done.
pub async fn repair(
    place: &KongLocation,
    facts: &Facts,
    findings: &[Finding],
    migrate: bool,
    progress: &(dyn Fn(&str) + Sync),
) -> Result<Vec<Failure>, Failure> {
    let repairs: Vec<&Repair> = findings.iter().filter_map(|f| f.repair.as_ref()).collect();
    for repair in &repairs {
        at_once(repair)?;
    }
    if !repairs.iter().any(|repair| repair.needs_file()) {
        return Ok(Vec::new());
    }

    let shell = Repairer::new(place, facts)?;
    if migrate && repairs.contains(&&Repair::Migrate) {
        progress("kong migrations up");
        shell.migrate().await?;
    }
    if !repairs.iter().any(|repair| repair.loads()) {
        return Ok(Vec::new());
    }
    shell.kong().keeps_template().await?;
    let mut edited = shell.edited(&repairs)?;
    progress("the new kong.conf in a scratch Kong");
    let mut left_out = Vec::new();
    while let Err(failure) = shell.test_load(&edited).await {
        let less = (left_out.len() < MOST_LEFT_OUT)
            .then(|| shell.without(&edited, &failure))
            .flatten();
        edited = less.ok_or_else(|| failure.clone())?;
        left_out.push(failure);
    }
    progress("loading kong.conf and proving it");
    shell.load(&edited).await?;
    Ok(left_out)
}

fn at_once(repair: &Repair) -> Result<(), Failure> {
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
            give_prefix(path, &Rights::of_owner((*user, *user))).map_err(failed(path))
        }
        Repair::RemoveFile(path) => match guarded::remove_file(path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(failed(path)(error)),
            _ => Ok(()),
        },
        Repair::Continue(pid) => signal(*pid, Signal::CONT),
        Repair::End(pids) => pids.iter().try_for_each(|pid| signal(*pid, Signal::TERM)),
        Repair::List { .. } | Repair::Lines(_) | Repair::Load | Repair::Migrate => Ok(()),
    }
}

/// Gives Kong's user the prefix and the files that Kong has rendered there. Other files may be keys of root.
fn give_prefix(prefix: &Path, owner: &Rights) -> std::io::Result<()> {
    let directory = Place::inside(prefix)?;
    directory.check_writable()?;
    directory.give_to(owner)?;
    for entry in directory.entries()? {
        let name = entry.name().to_string_lossy();
        let is_kongs = rendered::is_kongs(&name)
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

struct Repairer<'a> {
    place: &'a KongLocation,
    facts: &'a Facts,
    file: ConfFile,
    cli: Cli,
    environment: Environment,
    lua_dir: PathBuf,
    ours: ManagedLuaPath,
    /// A temporary state directory, because the Kong adapter needs one.
    state: tempfile::TempDir,
}

impl<'a> Repairer<'a> {
    fn new(place: &'a KongLocation, facts: &'a Facts) -> Result<Self, Failure> {
        let file = ConfFile::read(&place.conf, facts.dialect.grammar)?;
        let cli = place.cli(&facts.prefix);
        cli.check_reads(&place.conf)?;
        file.check_open_to(|| cli.identity.clone())?;
        let env = prepared_env(Ok(&file), facts).ok();
        // Keep the settings that come from outside the file; take all others from the file.
        let environment = env
            .as_ref()
            .map(|env| env.as_environment(&from_outside(facts)))
            .unwrap_or_default();
        let lua_dir = lua_dir(&file.conf).unwrap_or_else(|| "/opt/kctl".into());
        Ok(Self {
            place,
            facts,
            cli,
            environment,
            ours: ManagedLuaPath::new(&lua_dir),
            lua_dir,
            state: tempfile::tempdir()
                .map_err(|e| Failure::new(Code::SCRATCH_FAILED, e.to_string()))?,
            file,
        })
    }

    /// The file with the edits of all repairs.
    fn edited(&self, repairs: &[&Repair]) -> Result<Vec<u8>, Failure> {
        let mut edits = Vec::new();
        let mut change = ConfChange {
            link_dir: self.file.conf.link_dir(&self.ours),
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
        let text = self.settled(with_lines(&self.file.text, &edits), !edits.is_empty());
        change.remove.retain(|name| !change.add.contains(name));
        // A line that takes effect again must not disable the bundled plugins.
        let lists_own = |conf: &NodeConf| {
            conf.plugins()
                .map(|names| names.iter().any(|name| name == "bundled"))
        };
        let edited = NodeConf::parse(&text, self.facts.dialect.grammar)?;
        if lists_own(&self.file.conf) == Ok(true) && lists_own(&edited) == Ok(false) {
            change.add.insert("bundled".into());
        }
        if change.add.is_empty() && change.remove.is_empty() {
            return Ok(text);
        }
        edited.edit(&change, &self.ours)
    }

    /// Corrects mistakes that only appear after a correction, such as quotation marks after a misspelt key. The file
    /// would not load with them. Mistakes that need consent stay.
    fn settled(&self, mut text: Vec<u8>, corrected: bool) -> Vec<u8> {
        for _ in 0..MOST_LEFT_OUT {
            let (true, Some(conf)) = (corrected, self.facts.conf()) else {
                break;
            };
            let Ok(read) = NodeConf::parse(&text, self.facts.dialect.grammar) else {
                break;
            };
            let conf = conf.clone().with_text(&read, lines::scan(&text));
            let facts = Facts {
                conf: Some(Ok(conf)),
                ..self.facts.clone()
            };
            let found = checks::conf::check(&facts);
            let more = found
                .iter()
                .filter(|f| !f.asks)
                .find_map(|f| match &f.repair {
                    Some(Repair::Lines(edits)) => Some(edits),
                    _ => None,
                });
            let Some(more) = more else { break };
            text = with_lines(&text, more);
        }
        text
    }

    /// The file without the plugin that Kong rejects, if the node never had it and nothing uses it. Such a plugin comes
    /// from a line that Kong ignored until now.
    fn without(&self, text: &[u8], failure: &Failure) -> Option<Vec<u8>> {
        let name = subject(&failure.message)?;
        let conf = NodeConf::parse(text, self.facts.dialect.grammar).ok()?;
        let had = |names: &[String]| names.contains(&name);
        let new = conf.plugins().is_ok_and(|names| had(&names))
            && !self.facts.conf().is_some_and(|conf| had(&conf.names))
            && !self
                .facts
                .prepared()
                .is_some_and(|prepared| had(&prepared.names));
        let unused = self
            .facts
            .in_use()
            .is_some_and(|used| !used.contains(&name));
        if !(new && unused && failure.code == Code::NO_HANDLER) {
            return None;
        }
        remove_plugin(&conf, &name, &self.ours).ok()
    }

    async fn test_load(&self, text: &[u8]) -> Result<(), Failure> {
        if self.facts.dialect.trials == PreflightSupport::None {
            return Ok(());
        }
        match boot(self.place, &self.cli, self.facts, &self.environment, text).await {
            Err(failure)
                if failure.code == Code::INIT_WORKER_FAILED && self.facts.database.used =>
            {
                Ok(())
            }
            verdict => verdict.map(drop),
        }
    }

    fn kong(&self) -> Kong {
        let config = KongConfig {
            bin: self.place.bin.clone(),
            conf: self.place.conf.clone(),
            prefix: self.facts.prefix.clone(),
            nginx_conf: self.place.nginx_conf.clone(),
            state_dir: self.state.path().to_path_buf(),
            lua_dir: self.lua_dir.clone(),
            preflight: Preflight::Boot,
            apply: Apply::default(),
            credentials: self.place.credentials.clone(),
            former_lua_dir: None,
            starts_kong: false,
            server_env: Default::default(),
        };
        Kong::beside(
            config,
            Limits {
                command: self.place.limit,
                ..Limits::default()
            },
        )
    }

    async fn load(&self, text: &[u8]) -> Result<(), Failure> {
        let backups = backups()?;
        if text != self.file.text {
            self.file.replace_keeping(text, &backups)?;
        }

        let kong = self.kong();
        if ProcessTree::of(&self.facts.prefix).is_none() {
            // Starting Kong also prepares it.
            return Ok(());
        }
        let Err(failure) = kong.load(&self.environment).await else {
            self.turned_over().await;
            return Ok(());
        };

        if text == self.file.text {
            return Err(failure);
        }

        let back = ConfFile::read(&self.place.conf, self.facts.dialect.grammar)
            .and_then(|now| now.replace_keeping(&self.file.text, &backups));
        let back = match back {
            // After a failed restart no Kong runs.
            Ok(()) if self.facts.dialect.takes == ReloadMethod::Restart => {
                let link_dir = self.file.conf.link_dir(&self.ours);
                kong.roll_back(
                    &WantedPlugins {
                        link_dir,
                        ..WantedPlugins::default()
                    },
                    &|_| {},
                )
                .await
            }
            Ok(()) => kong.prepare_prefix(&self.environment).await,
            Err(failure) => Err(failure),
        };

        let then = match back {
            Ok(()) => "the previous kong.conf was restored".to_owned(),
            Err(other) => format!(
                "the previous kong.conf could not be restored ({other}); a copy is in {}",
                backups.display()
            ),
        };
        Err(Failure {
            message: format!("{then}; the reload failed: {}", failure.message),
            ..failure
        })
    }

    /// Waits for idle workers of the previous configuration, which exit within a few seconds.
    #[expect(clippy::disallowed_methods, reason = "it reads the clock")]
    async fn turned_over(&self) {
        let deadline = tokio::time::Instant::now() + TURNOVER;
        let lingers = || {
            ProcessTree::of(&self.facts.prefix).is_some_and(|tree| tree.draining().next().is_some())
        };
        while lingers() && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(POLL).await;
        }
    }

    /// Migrates the plugins that do not come with Kong.
    async fn migrate(&self) -> Result<(), Failure> {
        let migrations = Migrations {
            cli: &self.cli,
            prefix: &self.facts.prefix.join("doctor"),
            conf: &self.file.text,
            environment: self.environment.clone(),
            dialect: self.facts.dialect.clone(),
            limit: self.place.limit * 5,
            planned: custom_plugins(&self.file.text, &self.facts.dialect)?,
        };
        migrations.up(|| Ok(())).await
    }
}

/// The folder for copies of kong.conf: the agent's own, or one in the user's state directory.
#[expect(
    clippy::disallowed_methods,
    reason = "the variable only chooses a directory"
)]
fn backups() -> Result<PathBuf, Failure> {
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
    // Any user can take this name first.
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

/// `LUA_DIR` of the first `LUA_DIR/gen/N` in the file's Lua path.
fn lua_dir(conf: &NodeConf) -> Option<PathBuf> {
    let path = conf.get("lua_package_path")?;
    path.split(';').find_map(|entry| {
        let directory = Path::new(entry.strip_suffix("/?.lua")?);
        let link_dirs = directory.parent().filter(|g| g.ends_with("gen"))?;
        directory.file_name()?.to_str()?.parse::<u64>().ok()?;
        Some(link_dirs.parent()?.to_path_buf())
    })
}

/// Replaces or deletes whole lines and leaves every other byte unchanged.
fn with_lines(text: &[u8], edits: &[(usize, Option<String>)]) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    for (index, line) in text.split_inclusive(|b| *b == b'\n').enumerate() {
        match edits.iter().find(|(number, _)| *number == index + 1) {
            None => out.extend_from_slice(line),
            Some((_, None)) => {}
            Some((_, Some(new))) => {
                out.extend_from_slice(new.as_bytes());
                let end = line.len()
                    - line
                        .iter()
                        .rev()
                        .take_while(|b| matches!(b, b'\r' | b'\n'))
                        .count();
                out.extend_from_slice(&line[end..]);
            }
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
        let edits = [(3, Some("plugins = x".to_owned())), (1, None)];
        assert_eq!(with_lines(text, &edits), b"# c\nplugins = x\nb = 2");
        assert_eq!(
            with_lines(text, &[(1, Some("z = 3".into()))]),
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
