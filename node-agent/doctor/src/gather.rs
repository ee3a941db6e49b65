//! Collects facts about a node from files, processes, APIs and scratch Kongs. Changes nothing that
//! runs and decides nothing.
//!
//! In this module, `file` is kong.conf, `env` is the configuration that `kong prepare` has rendered
//! from it (`.kong_env`), and `tree` is Kong's master with its workers. Each may be missing.
//!
//! Every probe has a time limit, so gathering always ends. Facts that could not be checked are
//! marked as such.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod access_log;
mod location;
mod lua_errors;
mod misplaced;
mod overridden_paths;
mod plugins;
mod servers;
mod trials;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kctl_conf_editor::dialect::Grammar;
use kctl_host::durable::{self, sorted_entries};
use kctl_kong::admin_api::AdminApi;
use kctl_kong::conf::file::ConfFile;
use kctl_kong::conf::kong_env::{self, KongEnv};
use kctl_kong::installation::locate;
use kctl_kong::process::{self, ProcessTree, start_environment, working_directory};
use kctl_shared::name::PluginName;
use kctl_shared::spec::{ConfigHome, Failure};

use super::facts::{Api, Conf, Facts, PreparedConf, Processes, StalePidFile, State};
use super::{lines, log};
use location::Settings;
pub use location::{KongLocation, Surroundings};
use plugins::{READ, WRITE};
pub(crate) use trials::{boot_scratch_kong, remove_plugin};

/// Time limit for one HTTP request.
const HTTP_TIMEOUT: Duration = Duration::from_secs(5);
/// Workers count as older than `.kong_env` only if they started this many clock ticks before it.
const AGE_MARGIN_TICKS: u64 = 200;

/// Collects all facts; `progress` is called with the name of each step.
pub async fn gather(location: &KongLocation, progress: &(dyn Fn(&str) + Sync)) -> Facts {
    progress("kong version");
    // The dialect describes the files and formats of this version of Kong.
    let (version, dialect) = match trials::read_version(location).await {
        Ok((version, dialect)) => (Ok(version), dialect),
        // Go on as if it were the newest Kong, because the files can still be checked.
        Err(failure) => (Err(failure), Default::default()),
    };
    let prefix = location.prefix(dialect.grammar);
    let is_runnable = version.is_ok();
    let mut facts = Facts {
        conf_path: location.conf.clone(),
        prefix,
        dialect: dialect.clone(),
        version: Some(version),
        ..Facts::default()
    };
    if facts.has_unsupported_version() {
        return facts;
    }

    progress("kong.conf and the prefix");
    let tree = ProcessTree::of(&facts.prefix);
    let cli = location.cli(&facts.prefix);
    let settings = location.settings(dialect.grammar, tree.is_some(), &cli);
    let file = settings.as_ref().map(|settings| &settings.file);
    let env_result = prepared_env(file, &facts);
    let env = env_result.as_ref().ok();
    facts.conf_source = settings
        .as_ref()
        .map(|settings| settings.source)
        .unwrap_or_default();
    facts.processes = describe_processes(&facts.prefix, tree.as_ref(), env);
    facts.working_dir = working_directory::of(&facts.prefix);
    facts.environment = start_environment::of(tree.as_ref());
    facts.conf = Some(match &settings {
        Ok(settings) => Ok(describe_conf(settings, env, location, dialect.grammar)),
        Err(failure) => Err(failure.clone()),
    });
    facts.prepared = Some(match &env_result {
        Ok(env) => Ok(describe_prepared(env, &facts)),
        Err(failure) => Err(failure.clone()),
    });
    facts.disk_shortage = durable::find_shortage(&facts.prefix);
    facts.prefix_not_writable = find_write_obstacle(&facts.prefix, &facts.processes);

    if let Some(env) = env
        && facts.is_running()
    {
        progress("the Admin API and the Status API");
        facts.api = query_apis(location, env).await;
    }
    // Read the logs after the requests, because a failing Admin API writes its error there.
    read_logs(&mut facts, location, env, tree.as_ref());

    let config_home = match file {
        Ok(file) => Some(ConfigHome::from_settings(|key| file.conf.get(key))),
        Err(_) => env.map(KongEnv::home),
    };
    facts.database.is_used = config_home == Some(ConfigHome::Database);

    let worker_user = plugins::find_worker_user(tree.as_ref(), &cli.identity, &facts, env);
    if let Ok(file) = file
        && is_runnable
    {
        // Try the configuration out in a temporary prefix.
        let trials = trials::Trials {
            location,
            cli: &cli,
            file,
            env,
            progress,
        };
        trials.run(&mut facts).await;
    }

    progress("the plugins' files");
    facts.servers = servers::gather(&facts, env, tree.as_ref()).await;
    plugins::gather(&mut facts, &location.bin, &worker_user);
    overridden_paths::gather(&mut facts);

    let has_admin_api_answered = facts.root().is_some();
    if let Some(env) = env
        && has_admin_api_answered
    {
        facts.api.uses = find_uses(location, env, &facts).await;
    }
    facts
}

fn read_logs(
    facts: &mut Facts,
    location: &KongLocation,
    env: Option<&KongEnv>,
    tree: Option<&ProcessTree>,
) {
    let mut logs = match env {
        Some(env) => env.error_logs(&facts.prefix),
        None => vec![facts.prefix.join("logs/error.log")],
    };
    logs.extend(location.surroundings.stderr_copy.clone());
    facts.log = log::read(&logs);
    if let Some(env) = env
        && let Some(tree) = tree
    {
        facts.lua_errors = lua_errors::read(&logs, env, tree);
        facts.crashes = lua_errors::read_crashes(&logs, tree.master.pid);
        if facts.dialect.can_inject_directives() {
            facts.access_log = Some(access_log::gather(location, &facts.prefix, env));
        }
    }
}

/// The configuration that the next reload loads.
pub(super) fn prepared_env(
    file: Result<&ConfFile, &Failure>,
    facts: &Facts,
) -> Result<KongEnv, Failure> {
    match (facts.dialect.prepared_file, file) {
        (Some(_), _) => KongEnv::read(&facts.prefix, &facts.dialect),
        // This version of Kong prepares nothing: nginx reads the node's own file.
        (None, Ok(file)) => KongEnv::from_legacy_conf(file, &facts.prefix, facts.dialect.clone()),
        (None, Err(error)) => Err(error.clone()),
    }
}

fn describe_conf(
    settings: &Settings,
    env: Option<&KongEnv>,
    location: &KongLocation,
    grammar: Grammar,
) -> Conf {
    let file = &settings.file;
    let better_matches = env
        .map(|env| find_better_matches(&location.conf, &file.conf.to_map(), env, grammar))
        .unwrap_or_default();
    let is_newer_than_prepared = env.is_some_and(|env| file.modified > env.modified);
    let (lines, lua_path) = match grammar {
        Grammar::Conf(style) => {
            let written = file
                .conf
                .to_map()
                .remove("lua_package_path")
                .filter(|path| !path.is_empty());
            (
                lines::scan(&settings.written),
                written.unwrap_or_else(|| style.lua_path.into()),
            )
        }
        // A kong.yml has no such lines, and its Lua path is in a part that only nginx reads.
        Grammar::Yml(_) => (
            Vec::new(),
            env.map(|env| env.lua_path().to_owned()).unwrap_or_default(),
        ),
    };
    Conf {
        lua_path,
        is_newer_than_prepared,
        better_matches,
        ..Conf::default()
    }
    .with_text(&file.conf, lines)
}

/// Whether the value in `.kong_env` can be compared with the file's. Listeners may differ in text
/// but mean the same.
fn is_comparable(key: &str) -> bool {
    !key.ends_with("_listen")
}

/// Normalizes switches, which Kong always renders as `true` and `false`.
pub(crate) fn normalize_switch(value: &str) -> &str {
    match value {
        "on" => "true",
        "off" => "false",
        value => value,
    }
}

/// Finds other files from which Kong may have been started, if the file at `path` contradicts the
/// running settings. Searches beside that file and in Kong's default places.
fn find_better_matches(
    path: &Path,
    values: &BTreeMap<String, String>,
    env: &KongEnv,
    grammar: Grammar,
) -> Vec<PathBuf> {
    if matches!(grammar, Grammar::Yml(_)) {
        return Vec::new();
    }
    let contradicted_keys = find_contradicted_keys(values, env);
    if contradicted_keys.is_empty() {
        return Vec::new();
    }

    let siblings = path.parent().map(sorted_entries).unwrap_or_default();
    let siblings = siblings.into_iter().filter(|sibling| {
        sibling
            .extension()
            .is_some_and(|extension| extension == "conf")
    });
    let mut candidates: Vec<PathBuf> = siblings.chain(locate::default_conf_paths()).collect();
    candidates.sort();
    candidates.dedup();
    let real_path = std::fs::canonicalize(path).ok();
    candidates.retain(|other| {
        let Ok(file) = ConfFile::read(other, grammar) else {
            return false;
        };
        let other_values = file.conf.to_map();
        let is_other_file = std::fs::canonicalize(other).ok() != real_path;
        // Kong cannot have been prepared from a file that was written later.
        let is_old_enough = file.modified <= env.modified;
        is_other_file && is_old_enough && explains_prepared(&other_values, &contradicted_keys, env)
    });
    candidates
}

/// Whether a file with these `values` agrees with the prepared configuration, and also sets one of
/// the `contradicted_keys` to its prepared value.
fn explains_prepared(
    values: &BTreeMap<String, String>,
    contradicted_keys: &BTreeSet<String>,
    env: &KongEnv,
) -> bool {
    let has_same_prefix = values.get("prefix").map(String::as_str) == env.get("prefix");
    let explains_a_key = contradicted_keys.iter().any(|key| {
        values.get(key).map(|value| normalize_switch(value)) == env.get(key).map(normalize_switch)
    });
    has_same_prefix && find_contradicted_keys(values, env).is_empty() && explains_a_key
}

/// Finds the keys of a file whose `values` differ from the prepared ones.
fn find_contradicted_keys(values: &BTreeMap<String, String>, env: &KongEnv) -> BTreeSet<String> {
    values
        .iter()
        .filter(|(key, value)| is_comparable(key) && !value.is_empty())
        .filter(|(key, value)| {
            env.get(key)
                .is_some_and(|running| normalize_switch(running) != normalize_switch(value))
        })
        .map(|(key, _)| key.clone())
        .collect()
}

fn describe_prepared(env: &KongEnv, facts: &Facts) -> PreparedConf {
    let leaked = kong_env::extra_lua_path_entries(&facts.prefix, env.lua_path());
    PreparedConf {
        names: env.plugins().unwrap_or_default(),
        lua_path: env.lua_path().to_owned(),
        owner: env.owner.0,
        readable: can_master_read(env, facts),
        leaked_lua_path: leaked,
        render_error: None,
    }
}

/// Whether Kong's master can read `.kong_env`. True if there is no master or no such file.
fn can_master_read(env: &KongEnv, facts: &Facts) -> bool {
    if facts.processes.state == State::Down || facts.dialect.prepared_file.is_none() {
        return true;
    }
    let user = facts.processes.user;
    let path = KongEnv::path(&facts.prefix, &facts.dialect);
    let is_root_or_owner = user == 0 || user == env.owner.0;
    is_root_or_owner || plugins::has_permission(user, READ, &path)
}

fn describe_processes(
    prefix: &Path,
    tree: Option<&ProcessTree>,
    env: Option<&KongEnv>,
) -> Processes {
    let pid = process::pid_file(prefix);
    let to_stale_file = |(path, pid)| StalePidFile {
        path,
        pid,
        other_process: process::describe(pid),
    };
    let Some(tree) = tree else {
        let stale_pid = pid.map(to_stale_file);
        return Processes {
            stale_pid,
            orphans: process::orphans(prefix),
            ..Processes::default()
        };
    };

    let now = process::ticks_now();
    let age = |started: u64| now.saturating_sub(started) / process::ticks_per_second();
    let prepared_at = env.map(|env| process::ticks_of(env.modified));
    Processes {
        state: if tree.stopped {
            State::Suspended
        } else {
            State::Running
        },
        master: tree.master.pid,
        user: tree.rights.user,
        serving: tree.serving().count(),
        older_than_prepared: prepared_at.is_some_and(|at| {
            tree.serving()
                .any(|worker| worker.started + AGE_MARGIN_TICKS < at)
        }),
        youngest_worker_age: tree
            .serving()
            .map(|worker| age(worker.started))
            .min()
            .unwrap_or_default(),
        draining: tree
            .draining()
            .map(|worker| (worker.pid, age(worker.started)))
            .collect(),
        stale_pid: pid
            .filter(|(_, pid)| *pid != tree.master.pid)
            .map(to_stale_file),
        orphans: Vec::new(),
    }
}

/// Finds why Kong's master cannot write to the prefix. If Kong is down, assumes this process's
/// user.
fn find_write_obstacle(prefix: &Path, processes: &Processes) -> Option<String> {
    let user = match processes.state {
        State::Running | State::Suspended => processes.user,
        State::Down => rustix::process::geteuid().as_raw(),
    };
    let shown = prefix.display();
    let read_only = rustix::fs::statvfs(prefix)
        .is_ok_and(|s| s.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY));
    if read_only {
        Some(format!(
            "{shown} is on a file system that is mounted read-only"
        ))
    } else if prefix.is_dir() && !plugins::has_permission(user, WRITE, prefix) {
        Some(format!(
            "Kong's master, which runs as user {user}, cannot write to {shown}"
        ))
    } else {
        None
    }
}

async fn query_apis(location: &KongLocation, env: &KongEnv) -> Api {
    let mut api = Api::default();
    if let Some(admin) = location.admin_api(env) {
        api.root = Some(admin.root().await);
    }
    if let Some(status) = AdminApi::status(env, &location.credentials, HTTP_TIMEOUT) {
        api.status_failure = status.check_certificates().await.err();
        api.readiness = status.readiness().await.ok();
    }
    api
}

/// Finds the services, routes and consumers that use a missing plugin, by plugin. A plugin is
/// missing if Kong has configurations of it, but has not loaded it or kong.conf does not list it.
async fn find_uses(
    location: &KongLocation,
    env: &KongEnv,
    facts: &Facts,
) -> BTreeMap<String, Vec<String>> {
    let mut uses = BTreeMap::new();
    let Some(admin) = location.admin_api(env) else {
        return uses;
    };
    let listed = facts
        .conf()
        .map(|conf| facts.dialect.expand_bundled(&conf.names))
        .unwrap_or_default();

    for name in facts.in_use().into_iter().flatten() {
        let is_missing = !facts.is_loaded(name) || !listed.contains(name);
        if is_missing
            && let Ok(plugin) = PluginName::parse(name)
            && let Ok(Ok(entities)) =
                tokio::time::timeout(HTTP_TIMEOUT, admin.entities(&plugin)).await
        {
            // A global configuration has no target.
            let targets = entities.into_iter().map(|entity| {
                if entity.target.is_empty() {
                    entity.scope
                } else {
                    entity.target
                }
            });
            uses.insert(name.clone(), targets.collect());
        }
    }
    uses
}
