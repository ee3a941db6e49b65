//! Collects facts about a node from its files, processes and APIs, and by trying kong.conf out in a
//! temporary prefix. Changes nothing that runs and decides nothing.
//!
//! In this module, `file` is kong.conf, `env` is the configuration that `kong prepare` has written
//! from it (`.kong_env`), and `tree` is Kong's master with its workers. Each may be missing.
//!
//! Every command and request has a time limit, so gathering always ends.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod abilities;
mod access_log;
mod location;
mod lua_errors;
mod misplaced;
mod other_confs;
mod overridden_paths;
mod plugins;
mod servers;
mod trials;
mod version;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use kctl_conf_editor::dialect::Grammar;
use kctl_host::durable;
use kctl_kong::admin_api::AdminApi;
use kctl_kong::conf::file::ConfFile;
use kctl_kong::conf::kong_env::{self, KongEnv};
use kctl_kong::entities::stored;
use kctl_kong::process::{self, ProcessTree, start_environment, working_directory};
use kctl_kong::scratch::rehearsal::find_seal_failure;
use kctl_kong::secrets::{Reading, record_reading};
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{ConfigHome, Failure};
use kctl_router::entities::EntityKind;
use tokio::time::timeout;

use super::facts::{
    ApiFacts, ConfFacts, DoctorFact, DoctorFacts, MasterState, PreparedConf, Processes,
    StalePidFile,
};
use super::{lines, log};
pub use abilities::try_abilities;
use location::Settings;
pub use location::{KongLocation, Surroundings};
use plugins::{READ, WRITE};
pub(crate) use trials::{boot_scratch_kong, remove_plugin};

/// Time limit for one HTTP request.
const HTTP_TIMEOUT: Duration = Duration::from_secs(5);
/// Workers count as older than `.kong_env` only if they started this many clock ticks before it.
/// The two times come from different clocks, so their comparison is inexact.
const AGE_MARGIN_TICKS: u64 = 200;

/// Collects all facts; `progress` is called with the name of each step.
pub async fn gather(location: &KongLocation, progress: &(dyn Fn(&str) + Sync)) -> DoctorFacts {
    progress("kong version");
    let mut facts = identify_kong(location).await;
    if facts.has_unsupported_version() {
        return facts;
    }

    progress("kong.conf and the prefix");
    let tree = ProcessTree::of(&facts.prefix);
    let cli = location.cli(&facts.prefix);
    let settings = location.settings(facts.dialect.grammar, tree.is_some(), &cli);
    let file = settings.as_ref().map(|settings| &settings.file);
    let env_result = prepared_env(file, &facts);
    let env = env_result.as_ref().ok();
    record_processes(&mut facts, tree.as_ref(), env);
    record_conf(&mut facts, location, settings.as_ref(), env);
    record_prefix(&mut facts, env_result.as_ref());

    if let Some(env) = env
        && facts.is_running()
    {
        progress("the Admin API and the Status API");
        facts.api = query_apis(location, env).await;
        let reading = timeout(HTTP_TIMEOUT, learn_secrets(&facts, location, env)).await;
        record_reading(reading.ok().flatten());
    }
    // Read the logs after the requests, because a failing Admin API writes its error there.
    read_logs(&mut facts, location, env, tree.as_ref());
    if let Some(env) = env {
        access_log::look_for_grpc_routes(&mut facts, location, env).await;
    }

    facts.database.is_used = uses_database(file.ok(), env);

    let worker_user = plugins::find_worker_user(tree.as_ref(), &cli.identity, &facts, env);
    let can_run_kong = facts.version.value().is_some();
    if let Ok(file) = file
        && can_run_kong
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
    plugins::gather(&mut facts, &worker_user);
    overridden_paths::gather(&mut facts);

    if let Some(admin) = env.and_then(|env| location.working_admin_api(&facts, env)) {
        facts.api.uses = find_uses(&admin, &facts).await;
    }
    facts
}

/// Collects the first facts: Kong's version and its prefix.
async fn identify_kong(location: &KongLocation) -> DoctorFacts {
    // The dialect describes the files and formats of this version of Kong.
    let (version, dialect) = match version::read_version(location).await {
        Ok((version, dialect)) => (Ok(version), dialect),
        // Go on as if it were the newest Kong, because the files can still be checked.
        Err(failure) => (Err(failure), Default::default()),
    };
    DoctorFacts {
        conf_path: location.conf.clone(),
        prefix: location.prefix(dialect.grammar),
        dialect,
        version: version.into(),
        isolation_failure: find_seal_failure(),
        ..DoctorFacts::default()
    }
}

fn record_processes(facts: &mut DoctorFacts, tree: Option<&ProcessTree>, env: Option<&KongEnv>) {
    facts.processes = describe_processes(&facts.prefix, tree, env);
    facts.working_dir = working_directory::of(&facts.prefix);
    facts.environment = start_environment::of(tree);
}

fn record_conf(
    facts: &mut DoctorFacts,
    location: &KongLocation,
    settings: Result<&Settings, &Failure>,
    env: Option<&KongEnv>,
) {
    match settings {
        Ok(settings) => {
            let conf = describe_conf(settings, env, location, facts.dialect.grammar);
            facts.conf_source = settings.source;
            facts.conf = DoctorFact::Known(conf);
        }
        Err(failure) => facts.conf = DoctorFact::Failed(failure.clone()),
    }
}

/// Must run after [`record_processes`], because it checks the rights of the master's user.
fn record_prefix(facts: &mut DoctorFacts, env: Result<&KongEnv, &Failure>) {
    facts.prepared = match env {
        Ok(env) => DoctorFact::Known(describe_prepared(env, facts)),
        Err(failure) => DoctorFact::Failed(failure.clone()),
    };
    facts.disk_shortage = durable::find_shortage(&facts.prefix);
    facts.prefix_not_writable = find_write_obstacle(&facts.prefix, &facts.processes);
}

/// Goes by kong.conf. If that is unreadable, goes by `.kong_env`.
fn uses_database(file: Option<&ConfFile>, env: Option<&KongEnv>) -> bool {
    let home = match file {
        Some(file) => Some(ConfigHome::from_settings(|key| file.conf.get(key))),
        None => env.map(KongEnv::home),
    };
    home == Some(ConfigHome::Database)
}

/// Reads the secrets in Kong's configuration, so that they are masked where the doctor quotes
/// Kong's logs.
async fn learn_secrets(
    facts: &DoctorFacts,
    location: &KongLocation,
    env: &KongEnv,
) -> Option<Reading> {
    let variables = location.identity(&facts.prefix).likely_variables();
    // Without a cluster, the doctor knows of no fields that a user has marked as secret.
    let no_marked_fields = Default::default();
    let Some(admin) = location.working_admin_api(facts, env) else {
        // Fall back on the configuration that Kong has stored on disk.
        let stores = stored::read(&facts.prefix, env, &EntityKind::ALL)?;
        return Reading::take(&stores, None, &no_marked_fields, &variables)
            .await
            .ok();
    };
    let workspaces = admin.open_workspaces().await.ok()?;
    Reading::take(&workspaces, Some(&admin), &no_marked_fields, &variables)
        .await
        .ok()
}

fn read_logs(
    facts: &mut DoctorFacts,
    location: &KongLocation,
    env: Option<&KongEnv>,
    tree: Option<&ProcessTree>,
) {
    let mut logs = match env {
        Some(env) => env.error_logs(&facts.prefix),
        None => vec![facts.prefix.join("logs/error.log")],
    };
    // In a container, Kong's errors may go to standard error, of which the agent keeps a copy.
    logs.extend(location.surroundings.stderr_copy.clone());
    facts.log = log::read(&logs);
    if let Some(env) = env
        && let Some(tree) = tree
    {
        facts.lua_errors = lua_errors::read(&logs, env, tree);
        facts.crashes = lua_errors::read_crashes(&logs, tree.master.pid);
        // The advice about the access log needs `nginx_*` settings, which an old Kong lacks.
        if facts.dialect.can_inject_directives() {
            facts.access_log = Some(access_log::gather(location, &facts.prefix, env));
        }
    }
}

/// The configuration that the next reload loads.
pub(super) fn prepared_env(
    file: Result<&ConfFile, &Failure>,
    facts: &DoctorFacts,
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
) -> ConfFacts {
    let file = &settings.file;
    // Kong may have been prepared from another file. Look for those that fit `.kong_env` better.
    let better_matches = env
        .map(|env| {
            other_confs::find_better_matches(&location.conf, &file.conf.to_map(), env, grammar)
        })
        .unwrap_or_default();
    let is_newer_than_prepared = env.is_some_and(|env| file.modified > env.modified);
    let lua_path = match grammar {
        Grammar::Conf(style) => {
            let written = file.conf.get("lua_package_path");
            let written = written.filter(|path| !path.is_empty());
            written.unwrap_or_else(|| style.lua_path.into())
        }
        // The Lua path of a kong.yml is in a part that only nginx reads.
        Grammar::Yml(_) => env.map(|env| env.lua_path().to_owned()).unwrap_or_default(),
    };
    let lines = match grammar {
        Grammar::Conf(_) => lines::scan(&settings.written),
        Grammar::Yml(_) => Vec::new(),
    };
    ConfFacts {
        lua_path,
        is_newer_than_prepared,
        better_matches,
        ..ConfFacts::default()
    }
    .with_text(&file.conf, lines)
}

/// Normalizes switches, which Kong always renders as `true` and `false`.
pub(crate) fn normalize_switch(value: &str) -> &str {
    match value {
        "on" => "true",
        "off" => "false",
        value => value,
    }
}

fn describe_prepared(env: &KongEnv, facts: &DoctorFacts) -> PreparedConf {
    let (owner, _group) = env.owner;
    PreparedConf {
        plugin_names: env.plugins().unwrap_or_default(),
        lua_path: env.lua_path().to_owned(),
        owner,
        is_readable_by_master: can_master_read(env, facts),
        // These entries have leaked in from the `LUA_PATH` of the shell that ran `kong prepare`.
        leaked_lua_path: kong_env::extra_lua_path_entries(&facts.prefix, env.lua_path()),
        // `trials` finds that out later.
        rejection: None,
    }
}

/// Whether Kong's master can read `.kong_env`. True if there is no master or no such file.
fn can_master_read(env: &KongEnv, facts: &DoctorFacts) -> bool {
    if facts.processes.state == MasterState::Down || facts.dialect.prepared_file.is_none() {
        return true;
    }
    let user = facts.processes.user;
    let path = KongEnv::path(&facts.prefix, &facts.dialect);
    let (owner, _group) = env.owner;
    let is_root_or_owner = user == 0 || user == owner;
    is_root_or_owner || plugins::has_permission(user, READ, &path)
}

fn describe_processes(
    prefix: &Path,
    tree: Option<&ProcessTree>,
    env: Option<&KongEnv>,
) -> Processes {
    let pid_file = process::pid_file(prefix);
    let to_stale_file = |(path, pid)| StalePidFile {
        path,
        pid,
        other_process: process::describe(pid),
    };
    let Some(tree) = tree else {
        return Processes {
            // No master runs, so any pid file is stale.
            stale_pid: pid_file.map(to_stale_file),
            orphans: process::orphans(prefix),
            ..Processes::default()
        };
    };

    let now = process::ticks_now();
    let age = |started: u64| now.saturating_sub(started) / process::ticks_per_second();
    Processes {
        state: if tree.stopped {
            MasterState::Suspended
        } else {
            MasterState::Running
        },
        master: tree.master.pid,
        user: tree.rights.user,
        serving: tree.serving().count(),
        older_than_prepared: env.is_some_and(|env| has_worker_older_than(tree, env)),
        youngest_worker_age: tree
            .serving()
            .map(|worker| age(worker.started))
            .min()
            .unwrap_or_default(),
        draining_ages: tree.draining().map(|worker| age(worker.started)).collect(),
        stale_pid: pid_file
            .filter(|(_, pid)| *pid != tree.master.pid)
            .map(to_stale_file),
        orphans: Vec::new(),
    }
}

/// Whether a worker that takes connections started before `.kong_env` was written.
fn has_worker_older_than(tree: &ProcessTree, env: &KongEnv) -> bool {
    let prepared_at = process::ticks_of(env.modified);
    tree.serving()
        .any(|worker| worker.started + AGE_MARGIN_TICKS < prepared_at)
}

/// Finds why Kong's master cannot write to the prefix. If Kong is down, assumes this process's
/// user.
fn find_write_obstacle(prefix: &Path, processes: &Processes) -> Option<String> {
    let user = match processes.state {
        MasterState::Running | MasterState::Suspended => processes.user,
        MasterState::Down => rustix::process::geteuid().as_raw(),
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

async fn query_apis(location: &KongLocation, env: &KongEnv) -> ApiFacts {
    let mut api = ApiFacts::default();
    if let Some(admin) = location.admin_api(env) {
        api.root = admin.root().await.into();
    }
    if let Some(status) = AdminApi::status(env, &location.credentials, HTTP_TIMEOUT) {
        api.status_failure = status.check_certificates().await.err();
        api.readiness = status.readiness().await.ok();
    }
    api
}

/// Finds the services, routes and consumers that use a missing plugin, by plugin. A plugin is
/// missing if Kong has configurations of it, but has not loaded it or kong.conf does not list it.
async fn find_uses(admin: &AdminApi, facts: &DoctorFacts) -> BTreeMap<String, Vec<String>> {
    let mut uses = BTreeMap::new();
    let listed = facts
        .conf()
        .map(|conf| facts.dialect.expand_bundled(&conf.plugin_names))
        .unwrap_or_default();

    for name in facts.in_use().into_iter().flatten() {
        let is_missing = !facts.is_loaded(name) || !listed.contains(name);
        if is_missing && let Some(targets) = list_targets(admin, name).await {
            uses.insert(name.clone(), targets);
        }
    }
    uses
}

/// What each configuration of the plugin is attached to. `None` if Kong does not tell in time.
async fn list_targets(admin: &AdminApi, name: &str) -> Option<Vec<String>> {
    let plugin = PluginName::parse(name).ok()?;
    let answer = tokio::time::timeout(HTTP_TIMEOUT, admin.entities(&plugin))
        .await
        .ok()?;
    // A global configuration has no target, and its scope is the word `global`.
    let targets = answer.ok()?.into_iter().map(|entity| {
        if entity.target.is_empty() {
            entity.scope
        } else {
            entity.target
        }
    });
    Some(targets.collect())
}
