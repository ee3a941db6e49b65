//! Verifies, without a reload, that Kong already runs the wanted plugins. The agent calls this to
//! skip a reload that is not needed.
//!
//! The checks follow the configuration on its way into Kong, so that the error names the first
//! place that differs: kong.conf, then the output of `kong prepare`, then the workers. A success is
//! saved with the list of the verified workers, which need fewer checks the next time.

use std::time::{Duration, SystemTime};

use kctl_conf_editor::node_conf::NodeConf;
use kctl_kong::admin_api::KongReadiness;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::installation::resolve;
use kctl_kong::logs::load_errors::find_init_failure;
use kctl_kong::process::{self, ProcessTree};
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::runtime::{Poller, TimedOut};
use kctl_protocol::spec::Failure;
use kctl_reconcile::managed_settings;
use kctl_reconcile::wanted::WantedPlugins;

use super::{
    POLL_INTERVAL, ROUNDING_TICKS, check_files, check_loaded_plugins, check_worker_set,
    check_workers_loaded, is_reload_unfinished, not_ready,
};
use crate::adapter_state::AdapterState;
use crate::health::database::recheck_known_outage;
use crate::health::readiness;
use crate::node::KongNode;
use crate::servers::has_wanted_servers;

/// Even after a good reload, Kong is not ready for a moment.
const READY_GRACE: Duration = Duration::from_secs(10);

/// Verifies that the files and the workers match `wanted`, and saves that as the proof.
pub(crate) async fn prove_current_state(
    node: &KongNode,
    wanted: &WantedPlugins,
) -> Result<(), Failure> {
    let prepared = check_conf_and_prepared(node, wanted)?;

    let tree = node.running_processes()?;
    let state = node.state_file.snapshot();
    let has_proof = state.covers(wanted, &tree);
    if has_proof {
        // The age of proven workers does not matter, but their set must be complete.
        let expected_workers = prepared.worker_processes().unwrap_or(1);
        let accept_any_age = |_| true;
        check_worker_set(&tree, expected_workers, accept_any_age)?;
    } else {
        check_workers_loaded(&prepared, &tree)?;
        check_files_unchanged_since_load(node, wanted, &prepared, &tree, &state)?;
        if let Some(failure) = find_init_failure(&state.log_of(&tree).poll_of(tree.master.pid)) {
            return Err(failure);
        }
    }

    // If a known outage of the database still lasts, Kong cannot list its loaded plugins.
    // Workers with a proof still run the same plugins, so checking their files is enough.
    if let Some(outage) = recheck_known_outage(node).await {
        return if has_proof {
            check_files(node, wanted, &prepared, &tree)
        } else {
            Err(outage)
        };
    }

    check_loaded_plugins(node, wanted, &prepared, &tree).await?;
    check_files(node, wanted, &prepared, &tree)?;
    // After a rejected reload, `/status/ready` keeps saying that the reload is unfinished.
    // A Kong that is not ready for another reason still passes.
    if let Some(KongReadiness::NotReady(reason)) = readiness(node, &prepared).await
        && is_reload_unfinished(&reason)
    {
        return Err(not_ready(&reason));
    }
    node.state_file.record_proof(&tree, wanted)
}

/// Checks that kong.conf and the prepared configuration match `wanted`. Returns the prepared
/// configuration.
fn check_conf_and_prepared(node: &KongNode, wanted: &WantedPlugins) -> Result<KongEnv, Failure> {
    let conf = node.read_conf()?;
    check_conf_matches(node, wanted, &conf.conf, Code::NOT_CONFIGURED, "kong.conf")?;
    managed_settings::check_nginx_lines(wanted, &conf.conf)?;

    let prepared = node.read_prepared()?;
    // `NOT_ARMED` means that kong.conf is right, but the prepared configuration is not.
    let name = "the prepared configuration";
    if let Some(setting) = wanted.nginx().difference(&prepared.conf.nginx()).next() {
        let message = format!("{name} lacks `{setting}`");
        return Err(Failure::new(Code::NOT_ARMED, message));
    }
    check_conf_matches(node, wanted, &prepared.conf, Code::NOT_ARMED, name)?;
    Ok(prepared)
}

/// Checks that the workers have loaded the release that is on disk now. Another one may have
/// been in the same place when they started.
fn check_files_unchanged_since_load(
    node: &KongNode,
    wanted: &WantedPlugins,
    prepared: &KongEnv,
    tree: &ProcessTree,
    state: &AdapterState,
) -> Result<(), Failure> {
    let lua_path = node.running_lua_path(prepared);

    for (plugin, release) in &wanted.listed {
        let is_stale = match state.loaded_release(plugin, wanted.link_dir.as_deref(), tree) {
            Some(loaded) => loaded != release.digest,
            // No proof names the loaded release, and this install method puts every release
            // into the same directory. Only the time of the files can tell.
            None if release.method.has_shared_directory() => {
                resolve::plugin_changed_at(&lua_path, &node.working_dir(), plugin)
                    .is_some_and(|changed_at| has_worker_older_than(tree, changed_at))
            }
            // Each release has its own directory, so no other one can have been there.
            None => false,
        };
        if is_stale {
            let message =
                format!("the files of {plugin} changed after Kong's workers had loaded them");
            return Err(Failure::new(Code::RELOAD_NOT_TAKEN, message));
        }
    }
    Ok(())
}

/// As [`prove_current_state`], but waits for workers that are still starting.
pub(crate) async fn prove_once_started(
    node: &KongNode,
    wanted: &WantedPlugins,
) -> Result<(), Failure> {
    // Do not wait during a database outage: a Kong that has rejected a reload for that reason
    // does not become ready by itself.
    let grace = if node.database_outage.affecting_clients().is_some() {
        Duration::ZERO
    } else {
        READY_GRACE
    };
    let poller = Poller::every(POLL_INTERVAL * 2).for_at_most(grace);
    loop {
        // A master has no workers while it loads the plugins.
        let is_master_loading =
            ProcessTree::of(node.prefix()).is_some_and(|tree| tree.workers.is_empty());
        match prove_current_state(node, wanted).await {
            // Another program may have started or reloaded Kong a moment ago.
            Err(failure) if is_transient(&failure.code, is_master_loading) => {
                poller.pause().await.map_err(|TimedOut| failure)?;
            }
            verdict => return verdict,
        }
    }
}

/// Checks that `conf` has the plugins, plugin servers and link directory of `wanted`. Kong
/// finds the plugins' files through the links in that directory.
fn check_conf_matches(
    node: &KongNode,
    wanted: &WantedPlugins,
    conf: &NodeConf,
    code: Code,
    conf_name: &str,
) -> Result<(), Failure> {
    let names = conf.plugins()?;
    let is_listed = |plugin: &&PluginName| names.iter().any(|name| name == plugin.as_str());
    let difference = if let Some(plugin) = wanted.listed.keys().find(|plugin| !is_listed(plugin)) {
        format!("does not list {plugin}")
    } else if let Some(plugin) = wanted.unlisted.iter().find(is_listed) {
        format!("still lists {plugin}")
    } else if !has_wanted_servers(node, conf, wanted) {
        "does not name the wanted plugin servers".to_owned()
    } else if conf.link_dir(&node.managed_path) != wanted.link_dir {
        "does not name the wanted directory of plugins".to_owned()
    } else {
        return Ok(());
    };
    Err(Failure::new(code, format!("{conf_name} {difference}")))
}

/// Whether a failure with this code may only mean that Kong has not finished its start or reload.
fn is_transient(code: &Code, is_master_loading: bool) -> bool {
    match code {
        Code::RELOAD_NOT_TAKEN => is_master_loading,
        Code::NOT_READY | Code::WORKER_GENERATION_INCOMPLETE => true,
        _ => false,
    }
}

/// Whether a serving worker started before `time`, by more than rounding explains.
fn has_worker_older_than(tree: &ProcessTree, time: SystemTime) -> bool {
    let ticks = process::ticks_of(time);
    tree.serving()
        .any(|worker| worker.started.saturating_add(ROUNDING_TICKS) < ticks)
}
