//! Verifies, without a reload, that Kong already runs the wanted plugins. The agent calls this to
//! skip a reload that is not needed.
//!
//! The checks follow the configuration on its way into Kong, so that the error names the first
//! place that differs: kong.conf, then the *prepared* configuration (the output of `kong prepare`),
//! then the workers. A success is saved as a *proof*, which lists the verified workers. These
//! workers need fewer checks the next time.

use std::time::{Duration, SystemTime};

use kctl_conf_editor::node_conf::NodeConf;
use kctl_kong::admin_api::Readiness;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::installation::resolve;
use kctl_kong::logs::load_errors::find_init_failure;
use kctl_kong::process::{self, ProcessTree};
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::runtime::{Poller, TimedOut};
use kctl_protocol::spec::Failure;
use kctl_reconcile::wanted::WantedPlugins;

use super::{
    POLL_INTERVAL, ROUNDING_TICKS, check_worker_set, check_workers_loaded, is_reload_unfinished,
    not_ready,
};
use crate::Kong;
use crate::adapter_state::AdapterState;
use crate::health::database::recheck_known_outage;
use crate::health::readiness;

/// Even after a good reload, Kong is not ready for a moment.
const READY_GRACE: Duration = Duration::from_secs(10);

impl Kong {
    /// Verifies that the files and the workers match `wanted`, and saves that as the proof.
    pub(crate) async fn prove_current_state(&self, wanted: &WantedPlugins) -> Result<(), Failure> {
        let prepared = self.check_conf_and_prepared(wanted)?;

        let tree = self.node.running_processes()?;
        let state = self.node.state_file.snapshot();
        let has_proof = state.covers(wanted, &tree);
        if has_proof {
            // The age of proven workers does not matter, but their set must be complete.
            let expected_workers = prepared.worker_processes().unwrap_or(1);
            let accept_any_age = |_| true;
            check_worker_set(&tree, expected_workers, accept_any_age)?;
        } else {
            check_workers_loaded(&prepared, &tree)?;
            self.check_files_unchanged_since_load(wanted, &prepared, &tree, &state)?;
            check_no_init_failure_logged(&state, &tree)?;
        }

        // If a known outage of the database still lasts, Kong cannot list its loaded plugins.
        // Workers with a proof still run the same plugins, so checking their files is enough.
        if let Some(outage) = recheck_known_outage(&self.node).await {
            return if has_proof {
                self.check_files(wanted, &prepared, &tree)
            } else {
                Err(outage)
            };
        }

        self.check_loaded_plugins(wanted, &prepared, &tree).await?;
        self.check_files(wanted, &prepared, &tree)?;
        // After a rejected reload, `/status/ready` keeps saying that the reload is unfinished.
        // A Kong that is not ready for another reason still passes.
        if let Some(Readiness::NotReady(reason)) = readiness(&self.node, &prepared).await
            && is_reload_unfinished(&reason)
        {
            return Err(not_ready(&reason));
        }
        self.node.state_file.record_proof(&tree, wanted)
    }

    /// Checks that kong.conf and the prepared configuration match `wanted`. Returns the prepared
    /// configuration.
    fn check_conf_and_prepared(&self, wanted: &WantedPlugins) -> Result<KongEnv, Failure> {
        let conf = self.node.read_conf()?;
        self.check_conf_matches(wanted, &conf.conf, Code::NOT_CONFIGURED, "kong.conf")?;
        check_nginx_lines(wanted, &conf.conf)?;

        let prepared = self.node.read_prepared()?;
        // `NOT_ARMED` means that kong.conf is right, but the prepared configuration is not.
        if let Some(setting) = wanted.nginx().difference(&prepared.conf.nginx()).next() {
            return Err(Failure::new(
                Code::NOT_ARMED,
                format!("the prepared configuration lacks `{setting}`"),
            ));
        }
        self.check_conf_matches(
            wanted,
            &prepared.conf,
            Code::NOT_ARMED,
            "the prepared configuration",
        )?;
        Ok(prepared)
    }

    /// Checks that the workers have loaded the release that is on disk now. Another one may have
    /// been in the same place when they started.
    fn check_files_unchanged_since_load(
        &self,
        wanted: &WantedPlugins,
        prepared: &KongEnv,
        tree: &ProcessTree,
        state: &AdapterState,
    ) -> Result<(), Failure> {
        let lua_path = self.node.running_lua_path(prepared);

        for (plugin, release) in &wanted.listed {
            let is_stale = match state.loaded_release(plugin, wanted.link_dir.as_deref(), tree) {
                Some(loaded) => loaded != release.digest,
                // No proof names the loaded release, and this install method puts every release
                // into the same directory. Only the time of the files can tell.
                None if release.method.has_shared_directory() => {
                    resolve::plugin_changed_at(&lua_path, &self.node.working_dir(), plugin)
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

    /// As [`Self::prove_current_state`], but waits for workers that are still starting.
    pub(crate) async fn prove_once_started(&self, wanted: &WantedPlugins) -> Result<(), Failure> {
        // Do not wait during a database outage: a Kong that has rejected a reload for that reason
        // does not become ready by itself.
        let grace = if self.node.database_outage.affecting_clients().is_some() {
            Duration::ZERO
        } else {
            READY_GRACE
        };
        let poller = Poller::every(POLL_INTERVAL * 2).for_at_most(grace);
        loop {
            // A master has no workers while it loads the plugins.
            let is_master_loading =
                ProcessTree::of(self.node.prefix()).is_some_and(|tree| tree.workers.is_empty());
            match self.prove_current_state(wanted).await {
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
        &self,
        wanted: &WantedPlugins,
        conf: &NodeConf,
        code: Code,
        conf_name: &str,
    ) -> Result<(), Failure> {
        let names = conf.plugins()?;
        let is_listed = |plugin: &&PluginName| names.iter().any(|name| name == plugin.as_str());
        if let Some(plugin) = wanted.listed.keys().find(|plugin| !is_listed(plugin)) {
            return Err(Failure::new(
                code,
                format!("{conf_name} does not list {plugin}"),
            ));
        }
        if let Some(plugin) = wanted.unlisted.iter().find(is_listed) {
            return Err(Failure::new(
                code,
                format!("{conf_name} still lists {plugin}"),
            ));
        }
        if !self.has_wanted_servers(conf, wanted) {
            return Err(Failure::new(
                code,
                format!("{conf_name} does not name the wanted plugin servers"),
            ));
        }
        if conf.link_dir(&self.node.managed_path) != wanted.link_dir {
            return Err(Failure::new(
                code,
                format!("{conf_name} does not name the wanted directory of plugins"),
            ));
        }
        Ok(())
    }
}

/// Checks what Kong's processes have logged since their latest reload or start.
fn check_no_init_failure_logged(state: &AdapterState, tree: &ProcessTree) -> Result<(), Failure> {
    let logged_errors = state.log_of(tree).poll_of(tree.master.pid);
    match find_init_failure(&logged_errors) {
        Some(failure) => Err(failure),
        None => Ok(()),
    }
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

/// Checks that kong.conf has every wanted nginx setting, and no other in kctl's own lines.
fn check_nginx_lines(wanted: &WantedPlugins, conf: &NodeConf) -> Result<(), Failure> {
    let wanted_settings = wanted.nginx();
    let settings = conf.nginx();
    let missing = wanted_settings.difference(&settings).next();

    // kctl's line for a key repeats the user's settings for that key. Those are no leftovers.
    let keys_of_own_lines = conf.own_nginx_keys();
    let users_settings = conf.users_nginx();
    let leftover = settings
        .difference(&wanted_settings)
        .filter(|setting| keys_of_own_lines.contains(&setting.key))
        .find(|setting| !users_settings.contains(*setting));
    if let Some(setting) = missing.or(leftover) {
        let message = format!("kong.conf differs from what is wanted in `{setting}`");
        return Err(Failure::new(Code::NOT_CONFIGURED, message));
    }
    Ok(())
}
