//! Proves that the running Kong is as wanted. `kong reload` exits 0 when the signal was delivered,
//! whatever the result. So the proof does not rely on it, but on processes, answers on fresh
//! connections, files and the error log.
//!
//! After `kong prepare` and `kong reload`, four things must hold, or the agent rolls back:
//!
//! - All workers are newer than the reload.
//! - The Admin API lists the expected names on new connections.
//! - The files that Lua finds match the digest. A handler's VERSION is no proof, because code may
//!   compute it. For a release in Go, its executable listens on its socket and has not exited.
//! - The log has no new error of the master or of a new worker.
//!
//! `after_reload` proves a reload by the agent, and `current_state` a Kong that may already be as
//! wanted. This file has the checks that both use.
//!
//! `wanted.listed` are the plugins that Kong must load, and `wanted.unlisted` those that it must
//! not. `wanted.link_dir` is kctl's entry on the Lua path, with links to the wanted releases; each
//! change gets a new one. `prepared` has the settings that `kong prepare` wrote.

pub(crate) mod after_reload;
pub(crate) mod before_reload;
pub(crate) mod current_state;

use std::time::Duration;

use kctl_conf_editor::kong_conf::ManagedLuaPath;
use kctl_kong::admin_api::AdminApi;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::installation::resolve::{self, WorkerUser};
use kctl_kong::phrases;
use kctl_kong::process::{self, ProcessId, ProcessTree};
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::plural;
use kctl_protocol::spec::Failure;
use kctl_reconcile::wanted::WantedPlugins;

use crate::node::KongNode;
use crate::servers::checks::prove_server;
use crate::servers::choose_servers;

/// Time between two checks of the processes.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Number of requests, each on its own connection: enough that each of a few workers is likely to
/// answer one.
const ANSWERS_PER_WORKER: usize = 2;
const MIN_ANSWERS: usize = 3;
const MAX_ANSWERS: usize = 8;
/// Rounding may move a file's time and a process's start by one clock tick each.
const ROUNDING_TICKS: u64 = 2;

/// Asks several workers of the running Kong which plugins they have loaded.
async fn check_loaded_plugins(
    node: &KongNode,
    wanted: &WantedPlugins,
    prepared: &KongEnv,
    tree: &ProcessTree,
) -> Result<(), Failure> {
    // Without an Admin API, the proof rests on the processes, the files and the log.
    let Some(api) = node.admin_api(prepared) else {
        return Ok(());
    };
    let count = (tree.serving().count() * ANSWERS_PER_WORKER).clamp(MIN_ANSWERS, MAX_ANSWERS);
    // Concurrent requests are more likely to reach several workers.
    let requests =
        std::iter::repeat_with(|| check_one_worker(&node.managed_path, wanted, &api)).take(count);
    futures_util::future::try_join_all(requests).await.map(drop)
}

async fn check_one_worker(
    managed_path: &ManagedLuaPath,
    wanted: &WantedPlugins,
    api: &AdminApi,
) -> Result<(), Failure> {
    let root = api.root().await?;

    // Only the names are checked here. `check_files` proves which releases they are.
    let not_taken = |message: String| Err(Failure::new(Code::RELOAD_NOT_TAKEN, message));
    let is_loaded = |plugin: &&PluginName| root.available.contains_key(plugin.as_str());
    if let Some(plugin) = wanted.listed.keys().find(|plugin| !is_loaded(plugin)) {
        return not_taken(format!("the running Kong has not loaded {plugin}"));
    }
    if let Some(plugin) = wanted.unlisted.iter().find(is_loaded) {
        return not_taken(format!("the running Kong still has {plugin} loaded"));
    }

    // A worker that was started with another directory runs another release, whatever its
    // version says.
    if let Some(path) = &root.lua_package_path
        && managed_path.link_dir_in(path) != wanted.link_dir
    {
        return not_taken(format!(
            "the running Kong was loaded with lua_package_path {path}"
        ));
    }
    Ok(())
}

/// Checks that Lua finds the files of the expected releases, and that the workers can read
/// them. For a release in Go, checks its plugin server instead.
fn check_files(
    node: &KongNode,
    wanted: &WantedPlugins,
    prepared: &KongEnv,
    tree: &ProcessTree,
) -> Result<(), Failure> {
    let path = node.running_lua_path(prepared);
    let worker_user: Option<WorkerUser> = tree
        .serving()
        .next()
        .and_then(|worker| process::credentials(worker.pid));

    for server in choose_servers(node, wanted) {
        prove_server(node, &server, prepared, tree)?;
    }
    for (plugin, release) in &wanted.listed {
        if !release.runtime.is_lua() {
            continue;
        }
        // A release that is used in place has no link, so it may be anywhere on the path.
        let link_dir = if release.method.is_in_place() {
            None
        } else {
            wanted.link_dir.as_deref()
        };
        resolve::check_plugin_files(
            &path,
            &node.working_dir(),
            link_dir,
            plugin,
            release,
            worker_user.as_ref(),
        )?;
    }
    Ok(())
}

/// Checks that all workers started after the prefix was prepared, and so have loaded `prepared`.
pub(crate) fn check_workers_loaded(prepared: &KongEnv, tree: &ProcessTree) -> Result<(), Failure> {
    let prepared_at = process::ticks_of(prepared.modified);
    let is_new = |worker: ProcessId| worker.started + ROUNDING_TICKS >= prepared_at;
    // With `auto`, the number of workers is unknown, so one is enough.
    let min_workers = prepared.worker_processes().unwrap_or(1);
    check_worker_set(tree, min_workers, is_new)
}

/// Checks that all workers that take connections are new, and that none is missing or still
/// starting.
fn check_worker_set(
    tree: &ProcessTree,
    expected: usize,
    is_new: impl Fn(ProcessId) -> bool,
) -> Result<(), Failure> {
    let (new, old): (Vec<_>, Vec<_>) = tree.serving().partition(|worker| is_new(*worker));
    if new.is_empty() && tree.starting == 0 {
        let message =
            "Kong took the signal but kept its old workers; its error log gives no reason";
        return Err(Failure::new(Code::RELOAD_NOT_TAKEN, message));
    }
    if !old.is_empty() || tree.starting > 0 || new.len() < expected {
        let message = format!(
            "{} of {} {} new, {} still {} connections, {} {} starting",
            new.len(),
            plural::count(expected, "worker"),
            plural::verb(new.len(), "are"),
            plural::count(old.len(), "old one"),
            plural::verb(old.len(), "take"),
            tree.starting,
            plural::verb(tree.starting, "are")
        );
        return Err(Failure::new(Code::WORKER_GENERATION_INCOMPLETE, message));
    }
    Ok(())
}

/// Whether `reason`, Kong's answer to `/status/ready`, may mean that it rejected a reload. A good
/// reload gives the same answer for a moment.
fn is_reload_unfinished(reason: &str) -> bool {
    reason.contains(phrases::BUILD_INCOMPLETE)
}

fn not_ready(reason: &str) -> Failure {
    let message = format!("Kong says it is not ready: {reason}");
    Failure::new(Code::NOT_READY, message)
}
