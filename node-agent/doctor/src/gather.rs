//! Collects facts about a node from files, processes, APIs and scratch Kongs. Changes nothing that runs and decides
//! nothing.
//!
//! Every probe has a time limit, so gathering always ends. Facts that could not be checked are marked as such.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod location;
mod lost;
mod lua_errors;
mod misplaced;
mod plugins;
mod servers;
mod trials;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kctl_conf_editor::dialect::Grammar;
use kctl_node_agent::durable::{self, sorted_entries};
use kctl_node_agent::gateway::admin_api::AdminApi;
use kctl_node_agent::gateway::conf::file::ConfFile;
use kctl_node_agent::gateway::conf::kong_env::{self, KongEnv};
use kctl_node_agent::gateway::installation::locate;
use kctl_node_agent::gateway::process::{self, ProcessTree, start_environment, working_directory};
use kctl_shared::name::PluginName;
use kctl_shared::spec::{ConfigHome, Failure};

use super::facts::{Api, Conf, Facts, PreparedConf, Processes, State};
use super::{lines, log};

use location::Settings;
pub use location::{KongLocation, Surroundings};
use plugins::{READ, WRITE};
pub(crate) use trials::{boot, remove_plugin};

/// Time limit for one HTTP request.
const HTTP: Duration = Duration::from_secs(5);

/// Collects all facts; `progress` is called with the name of each step.
pub async fn gather(place: &KongLocation, progress: &(dyn Fn(&str) + Sync)) -> Facts {
    progress("kong version");
    let answer = trials::version(place).await;
    let dialect = answer
        .as_ref()
        .map(|(_, dialect)| dialect.clone())
        .unwrap_or_default();
    let version = answer.map(|(version, _)| version);
    let prefix = place.prefix(dialect.grammar);
    let runnable = version.is_ok();
    let mut facts = Facts {
        conf_path: place.conf.clone(),
        prefix,
        dialect: dialect.clone(),
        version: Some(version),
        ..Facts::default()
    };
    if facts.is_of_no_known_kind() {
        return facts;
    }

    progress("kong.conf and the prefix");
    let tree = ProcessTree::of(&facts.prefix);
    let cli = place.cli(&facts.prefix);
    let settings = place.settings(dialect.grammar, tree.is_some(), &cli);
    let file = settings.as_ref().map(|settings| &settings.file);
    let env = prepared_env(file, &facts);
    facts.conf_source = settings
        .as_ref()
        .map(|settings| settings.source)
        .unwrap_or_default();
    facts.processes = processes(&facts.prefix, tree.as_ref(), env.as_ref().ok());
    facts.directory = working_directory::of(&facts.prefix);
    facts.environment = start_environment::of(tree.as_ref());
    let read = settings
        .as_ref()
        .map(|settings| conf(settings, env.as_ref().ok(), place, dialect.grammar));
    facts.conf = Some(read.map_err(Clone::clone));
    facts.prepared = Some(
        env.as_ref()
            .map(|env| prepared(env, &facts))
            .map_err(Clone::clone),
    );
    facts.disk_full = durable::ensure_room(&[&facts.prefix], 0)
        .err()
        .map(|e| e.message);
    facts.prefix_closed = why_closed(&facts.prefix, &facts.processes, tree.is_some());

    if let (Ok(env), State::Running) = (&env, facts.processes.state) {
        progress("the Admin API and the Status API");
        facts.api = api(place, env).await;
    }

    // Read the log after the requests, because a failing Admin API writes its error there.
    let mut logs = env.as_ref().map_or_else(
        |_| vec![facts.prefix.join("logs/error.log")],
        |e| e.error_logs(&facts.prefix),
    );
    logs.extend(place.surroundings.stderr_copy.clone());
    facts.log = log::read(&logs);
    if let (Ok(env), Some(tree)) = (&env, &tree) {
        facts.thrown = lua_errors::read(&logs, env, tree);
        facts.crashes = lua_errors::crashes(&logs, tree.master.pid);
    }

    let home = file.map(|file| ConfigHome::of(|key| file.conf.get(key)));
    facts.database.used =
        home.ok().or(env.as_ref().ok().map(KongEnv::home)) == Some(ConfigHome::Database);

    let reader = plugins::reader(tree.as_ref(), &cli.identity, &facts, env.as_ref().ok());
    if let (Ok(file), true) = (file, runnable) {
        let trials = trials::Trials {
            place,
            cli: &cli,
            file,
            env: env.as_ref().ok(),
            progress,
        };
        trials.run(&mut facts).await;
    }

    progress("the plugins' files");
    facts.servers = servers::look(&facts, env.as_ref().ok(), tree.as_ref()).await;
    plugins::look(&mut facts, &place.bin, &reader);
    lost::look(&mut facts);

    if let (Ok(env), Some(_)) = (&env, facts.root()) {
        facts.api.uses = uses(place, env, &facts).await;
    }
    facts
}

/// The configuration that the next reload loads.
pub(super) fn prepared_env(
    file: Result<&ConfFile, &Failure>,
    facts: &Facts,
) -> Result<KongEnv, Failure> {
    match (facts.dialect.prepared, file) {
        (Some(_), _) => KongEnv::read(&facts.prefix, &facts.dialect),
        // nginx reads the node's own file.
        (None, Ok(file)) => KongEnv::of(file, &facts.prefix, facts.dialect.clone()),
        (None, Err(error)) => Err(error.clone()),
    }
}

fn conf(
    settings: &Settings,
    env: Option<&KongEnv>,
    place: &KongLocation,
    grammar: Grammar,
) -> Conf {
    let file = &settings.file;
    let others = env
        .map(|env| others(&place.conf, &file.conf.to_map(), env, grammar))
        .unwrap_or_default();
    let younger = env.is_some_and(|env| file.modified > env.modified);
    let (lines, lua_path) = match grammar {
        Grammar::Conf(style) => {
            let written = file
                .conf
                .to_map()
                .remove("lua_package_path")
                .filter(|p| !p.is_empty());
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
        younger,
        others,
        ..Conf::default()
    }
    .with_text(&file.conf, lines)
}

/// Whether the value in `.kong_env` can be compared with the file's. Listeners may differ in text but mean the same.
fn comparable(key: &str) -> bool {
    !key.ends_with("_listen")
}

/// Normalizes switches, which Kong always renders as `true` and `false`.
pub(crate) fn plain(value: &str) -> &str {
    match value {
        "on" => "true",
        "off" => "false",
        value => value,
    }
}

/// Configuration files beside this one, and in Kong's default places, that match the running settings where this one
/// does not.
fn others(
    path: &Path,
    values: &BTreeMap<String, String>,
    env: &KongEnv,
    grammar: Grammar,
) -> Vec<PathBuf> {
    if matches!(grammar, Grammar::Yml(_)) {
        return Vec::new();
    }
    let contradicts = |values: &BTreeMap<String, String>| {
        let differs = |(key, value): &(&String, &String)| {
            comparable(key)
                && !value.is_empty()
                && env
                    .get(key)
                    .is_some_and(|running| plain(running) != plain(value))
        };
        values
            .iter()
            .filter(differs)
            .map(|(key, _)| key.clone())
            .collect::<BTreeSet<_>>()
    };
    let mine = contradicts(values);
    if mine.is_empty() {
        return Vec::new();
    }

    let beside = path.parent().map(sorted_entries).unwrap_or_default();
    let beside = beside
        .into_iter()
        .filter(|p| p.extension().is_some_and(|e| e == "conf"));
    let mut found: Vec<PathBuf> = beside.chain(locate::usual_confs()).collect();
    found.sort();
    found.dedup();
    let me = std::fs::canonicalize(path).ok();
    found.retain(|other| {
        let Ok(file) = ConfFile::read(other, grammar) else {
            return false;
        };
        let theirs = file.conf.to_map();
        let explains = mine
            .iter()
            .any(|key| theirs.get(key).map(|value| plain(value)) == env.get(key).map(plain));
        std::fs::canonicalize(other).ok() != me
            && file.modified <= env.modified
            && theirs.get("prefix").map(String::as_str) == env.get("prefix")
            && contradicts(&theirs).is_empty()
            && explains
    });
    found
}

fn prepared(env: &KongEnv, facts: &Facts) -> PreparedConf {
    let leaked = kong_env::stray_lua_path(&facts.prefix, env.lua_path());
    let master = facts.processes.user;
    let down = facts.processes.state == State::Down;
    PreparedConf {
        names: env.plugins().unwrap_or_default(),
        lua_path: env.lua_path().to_owned(),
        owner: env.owner.0,
        readable: down
            || master == 0
            || master == env.owner.0
            || facts.dialect.prepared.is_none()
            || plugins::may(master, READ, &KongEnv::path(&facts.prefix, &facts.dialect)),
        leaked,
        refused: None,
    }
}

fn processes(prefix: &Path, tree: Option<&ProcessTree>, env: Option<&KongEnv>) -> Processes {
    let pid = process::pid_file(prefix);
    let stale = |(path, pid): (PathBuf, i32)| (path, pid, process::describe(pid));
    let Some(tree) = tree else {
        let stale_pid = pid.map(stale);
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
            State::Held
        } else {
            State::Running
        },
        master: tree.master.pid,
        user: tree.rights.user,
        serving: tree.serving().count(),
        older_than_prepared: prepared_at
            .is_some_and(|at| tree.serving().any(|worker| worker.started + 200 < at)),
        youngest: tree
            .serving()
            .map(|worker| age(worker.started))
            .min()
            .unwrap_or_default(),
        draining: tree
            .draining()
            .map(|worker| (worker.pid, age(worker.started)))
            .collect(),
        stale_pid: pid.filter(|(_, pid)| *pid != tree.master.pid).map(stale),
        orphans: Vec::new(),
    }
}

fn why_closed(prefix: &Path, processes: &Processes, runs: bool) -> Option<String> {
    let user = if runs {
        processes.user
    } else {
        rustix::process::geteuid().as_raw()
    };
    let shown = prefix.display();
    let read_only = rustix::fs::statvfs(prefix)
        .is_ok_and(|s| s.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY));
    if read_only {
        Some(format!(
            "{shown} is on a file system that is mounted read-only"
        ))
    } else if prefix.is_dir() && !plugins::may(user, WRITE, prefix) {
        Some(format!(
            "Kong's master, which runs as user {user}, cannot write to {shown}"
        ))
    } else {
        None
    }
}

async fn api(place: &KongLocation, env: &KongEnv) -> Api {
    let mut api = Api::default();
    if let Some(admin) = place.admin_api(env) {
        api.root = Some(admin.root().await);
    }
    if let Some(status) = AdminApi::status(env, &place.credentials, HTTP) {
        api.status_failure = status.check_certificates().await.err();
        api.readiness = status.readiness().await.ok();
    }
    api
}

/// What the configurations are attached to, for each plugin that is in use but not both loaded and listed.
async fn uses(place: &KongLocation, env: &KongEnv, facts: &Facts) -> BTreeMap<String, Vec<String>> {
    let mut uses = BTreeMap::new();
    let Some(admin) = place.admin_api(env) else {
        return uses;
    };
    let listed = facts
        .conf()
        .map(|conf| facts.dialect.expanded(&conf.names))
        .unwrap_or_default();

    for name in facts.in_use().into_iter().flatten() {
        if !(facts.is_loaded(name) && listed.contains(name))
            && let Ok(plugin) = PluginName::parse(name)
            && let Ok(Ok(found)) = tokio::time::timeout(HTTP, admin.entities(&plugin)).await
        {
            let shown = found.into_iter().map(|e| {
                if e.target.is_empty() {
                    e.scope
                } else {
                    e.target
                }
            });
            uses.insert(name.clone(), shown.collect());
        }
    }
    uses
}
