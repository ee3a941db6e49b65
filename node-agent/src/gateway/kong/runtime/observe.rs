//! Reads the state of Kong without changing anything.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join;
use kctl_conf_editor::dialect::{Dialect, PreflightSupport};
use kctl_shared::codes::Code;
use kctl_shared::spec::{Architecture, ConfigHome, Failure, KongFacts, KongState, PostedConfig};
use tokio::time::Instant;

use crate::gateway::KongObservation;
use crate::gateway::admin_api::Readiness;
use crate::gateway::admin_api::listen::{Listener, Server};
use crate::gateway::conf::kong_env::KongEnv;
use crate::gateway::installation::resolve;
use crate::gateway::kong::Kong;
use crate::gateway::kong::changes::prove::took;
use crate::gateway::process::{
    ProcessTree, plugin_servers, private_memory, start_command, supervised,
};
use crate::gateway::scratch::memory;

const READY_FOR: Duration = Duration::from_millis(200);

/// Limitations of this Kong compared with newer versions.
fn limits(dialect: &Dialect, restarts: bool) -> Vec<Failure> {
    let version = dialect.version;
    let mut limits = Vec::new();
    if restarts {
        let message = format!(
            "Kong {version} restarts for every change of its plugins, which cuts off its requests"
        );
        limits.push(Failure::new(Code::APPLIED_BY_RESTART, message));
    }
    if dialect.trials == PreflightSupport::None {
        let message = format!(
            "Kong {version} cannot test a list of plugins in advance: a list that does not load fails at the restart and is rolled back"
        );
        limits.push(Failure::new(Code::NO_PREFLIGHT, message));
    }
    limits
}

fn observe_old_workers(prepared: &KongEnv, tree: &ProcessTree, seen: &mut KongObservation) {
    let set = prepared
        .worker_processes()
        .unwrap_or_else(|| tree.serving().count())
        .max(1);
    seen.old_sets = tree.draining().count().div_ceil(set);
    // Without old workers, waiting frees no memory.
    if seen.old_sets > 0 {
        let one_set: u64 = tree
            .serving()
            .filter_map(|worker| private_memory(worker.pid))
            .sum();
        seen.lacks_memory = memory::room_of(tree.master.pid) < 2 * one_set;
    }
}

impl Kong {
    pub(super) async fn observed(&self) -> KongObservation {
        let mut seen = KongObservation::default();
        match self.ask_version().await {
            Ok(dialect) => {
                (seen.limits, seen.dialect) = (limits(&dialect, self.restarts()), dialect)
            }
            // The format of the node's file is unknown, but the running Kong can still be observed.
            Err(failure) => seen.trouble = Some(failure),
        }
        let on_disk = seen.trouble.is_none().then_some(seen.dialect.version);
        seen.shipped = self.shipped();
        seen.facts.dropped = self.dropped.lock().clone();
        seen.facts.architecture = Architecture::own_name().into();
        seen.facts.reloads = self.reloads.load(Ordering::Relaxed);

        let conf = match &seen.trouble {
            None => self.conf(),
            Some(failure) => Err(failure.clone()),
        };
        let sets_plugins = conf
            .as_ref()
            .is_ok_and(|file| file.conf.get("plugins").is_some());
        match conf.and_then(|file| Ok((file.conf.plugins()?, file.conf))) {
            Ok((plugins, conf)) => {
                seen.conf_plugins = Some(plugins);
                seen.conf_nginx = Some(conf.nginx());
                seen.conf_servers = self.servers_in(&conf);
                seen.conf_link_dir = conf.link_dir(&self.ours);
            }
            Err(failure) => seen.trouble = Some(failure),
        }

        let tree = ProcessTree::of(self.prefix());
        if tree.is_none() && seen.trouble.is_none() {
            // A fix is linted for the version that starts next.
            seen.facts.version = seen.dialect.version.to_string();
        }
        let memory = self.record.memory();
        seen.stopped_by_us = tree.is_none() && memory.stopped_by_us();
        seen.facts.state = match &tree {
            None => KongState::Down,
            Some(tree) if tree.stopped => KongState::Stopped,
            Some(_) => KongState::Running,
        };

        if let Some(tree) = &tree {
            seen.facts.master_pid = tree.master.pid.unsigned_abs();
            seen.facts.old_workers = u32::try_from(tree.draining().count()).unwrap_or(u32::MAX);
            seen.unproven = memory.unproven();
            seen.old_link_dirs = self
                .record
                .old_link_dirs(tree, &self.config.lua_dir.join("gen"));
        }

        let mut hides_version = false;
        match self.prepared() {
            Ok(prepared) => {
                self.observe_prepared(&prepared, &mut seen).await;
                if let Some(tree) = tree.as_ref().filter(|tree| !tree.stopped) {
                    observe_old_workers(&prepared, tree, &mut seen);
                    hides_version = !seen.facts.has_admin_api || seen.loaded.is_some();
                    seen.limits
                        .extend(self.server_outages(&prepared, tree).await);
                    let own = plugin_servers::of(&prepared)
                        .into_iter()
                        .filter_map(|server| server.own());
                    let unusable =
                        Vec::from_iter(own.filter_map(|server| {
                            self.check_usable(&server, &prepared, tree).err()
                        }));
                    seen.has_unusable_server = !unusable.is_empty();
                    seen.limits.extend(unusable);
                    seen.limits.extend(self.server_risks(&prepared, tree));
                }
            }
            Err(failure) => drop(seen.trouble.get_or_insert(failure)),
        }

        if let Some(prepared) = seen.prepared_plugins.as_ref().filter(|_| tree.is_some()) {
            seen.facts.plugins = prepared.join(",");
            seen.facts.plugins_origin =
                self.plugins_origin(prepared, seen.conf_plugins.as_deref(), sets_plugins);
        }

        seen.limits.extend(
            seen.conf_plugins
                .as_deref()
                .and_then(|names| self.hidden_variables(names)),
        );
        if tree.is_some() {
            *self.obstacle.lock() = None;
            seen.limits.extend(self.unfinished());
        }
        seen.limits.extend(self.obstacle.lock().clone());
        seen.limits.extend(self.unchecked.lock().clone());
        self.observe_upgrade(tree.as_ref(), on_disk, hides_version, &mut seen);
        self.observe_planes(&mut seen).await;
        seen
    }

    /// Where the list that Kong runs with is set. A variable that repeats the file leaves no trace in the running Kong.
    fn plugins_origin(
        &self,
        prepared: &[String],
        in_file: Option<&[String]>,
        file_sets_it: bool,
    ) -> String {
        let file = self.config.conf.display();
        match in_file.map(|names| BTreeSet::from_iter(names) == BTreeSet::from_iter(prepared)) {
            _ if supervised::is_supervised() => {
                "the container's settings and kctl node-agent run".into()
            }
            None => String::new(),
            Some(true) if file_sets_it => file.to_string(),
            Some(true) => "Kong's default".into(),
            Some(false) => {
                format!("KONG_PLUGINS, or {file} before an edit that Kong has not loaded")
            }
        }
    }

    /// Notes before a change whether it has to warn of Kong's start. Only the first one on a node does.
    pub(crate) fn note_start(&self, is_first: bool, tree: Option<&ProcessTree>) {
        self.start_unseen.store(
            is_first && !start_command::is_visible(self.prefix(), tree),
            Ordering::Relaxed,
        );
    }

    /// The warning that a `KONG_PLUGINS` may override `names` at Kong's next start. One that repeats kong.conf leaves no
    /// trace in the running Kong.
    fn hidden_variables(&self, names: &[String]) -> Option<Failure> {
        let (code, why) = if supervised::is_supervised() {
            return None;
        } else if self.inferred.is_hidden() {
            (
                Code::START_ENVIRONMENT_HIDDEN,
                "Kong takes settings from variables that the agent cannot see; if KONG_PLUGINS is one of them",
            )
        } else if self.start_unseen.load(Ordering::Relaxed) {
            (
                Code::START_UNSEEN,
                "kctl cannot see how Kong is started; if that sets KONG_PLUGINS",
            )
        } else {
            return None;
        };
        let names = names.join(",");
        Some(Failure::new(
            code,
            format!("{why}, set KONG_PLUGINS={names} before Kong's next start, or unset it"),
        ))
    }

    async fn observe_prepared(&self, prepared: &KongEnv, seen: &mut KongObservation) {
        seen.prepared_plugins = prepared.plugins().ok();
        seen.prepared_link_dir = prepared.conf.link_dir(&self.ours);
        seen.prepared_nginx = prepared.conf.nginx();
        seen.has_plugin_servers = !plugin_servers::of(prepared).is_empty();
        seen.lua_path = Some(resolve::absolute(
            &prepared.conf.users_lua_path(&self.ours),
            &self.running_in(),
        ));

        let listener = prepared.listener(Server::Admin);
        let facts = &mut seen.facts;
        *facts = KongFacts {
            has_admin_api: listener != Listener::Off,
            database: prepared.database().to_owned(),
            datastore: prepared.datastore(),
            propagation_ms: prepared.propagation_ms(),
            poll_ms: prepared.poll_ms(),
            rebuild_ms: prepared.rebuild_ms(),
            role: prepared.role(),
            cluster: prepared.cluster(),
            plane: prepared.plane_id(self.prefix()),
            posted: self.is_posted(prepared).then(PostedConfig::default),
            ..std::mem::take(facts)
        };

        // A Kong that is down or stopped does not answer, and waiting for it would block everything else.
        if facts.state != KongState::Running {
            self.database_outage.end();
            return;
        }

        let root = async {
            match self.admin(prepared) {
                Some(api) => Some(api.root().await),
                None => None,
            }
        };
        let asking = async {
            if self.confirm_outage().await.is_some() {
                return (None, None);
            }
            join(root, self.recent_readiness(prepared)).await
        };
        let answers = self.unless_unresponsive(prepared, asking).await;
        let is_silent = answers.is_none();
        let silence = Failure::new(
            Code::ADMIN_API_UNREACHABLE,
            "Kong's workers crash or hang, and do not answer",
        );
        let (root, readiness) =
            answers.unwrap_or((facts.has_admin_api.then_some(Err(silence)), None));
        let is_unreachable =
            matches!(&root, Some(Err(failure)) if failure.code == Code::ADMIN_API_UNREACHABLE);
        seen.is_unresponsive = is_silent || (is_unreachable && self.is_in_distress());
        match self.database_outage.ongoing().map(Err).or(root) {
            Some(Err(outage)) if outage.code == Code::DATABASE_UNREACHABLE => {
                seen.trouble.get_or_insert(outage);
                seen.loaded = self.started_with(prepared);
            }
            Some(Ok(root)) => {
                facts.version = root.version;
                seen.loaded = Some(root.available);
                facts.in_use = root
                    .enabled
                    .difference(&prepared.dialect.bundled)
                    .cloned()
                    .collect();
                seen.enabled_in_cluster = Some(root.enabled);
            }
            Some(Err(failure)) => drop(seen.trouble.get_or_insert(failure)),
            None if listener == Listener::Unusable => {
                let message = "the agent cannot use any listener of admin_listen; add one on 127.0.0.1 without proxy_protocol";
                seen.trouble
                    .get_or_insert_with(|| Failure::new(Code::ADMIN_API_UNREACHABLE, message));
                seen.loaded = self.started_with(prepared);
            }
            None => seen.loaded = self.started_with(prepared),
        }

        if let (None, None, Some(status), false) = (
            &readiness,
            &seen.trouble,
            self.status_api(prepared),
            is_silent,
        ) {
            seen.trouble = status.check_certificates().await.err();
        }
        if let Some(posted) = &mut seen.facts.posted {
            *posted = self
                .observe_posted(prepared, readiness.as_ref(), &seen.facts.in_use)
                .await;
        }
        seen.facts.ready = match readiness {
            Some(Readiness::Ready) => true,
            Some(Readiness::NotReady(_)) => false,
            // Only the Admin API can answer.
            Some(Readiness::Unknown) | None => {
                seen.loaded.is_some() && self.database_outage.ongoing().is_none()
            }
        };

        match self.declared_plugins(prepared) {
            // The file counts, not what Kong has loaded: the next reload loads the file.
            Some(Ok(mut names)) => {
                names.retain(|name| !prepared.dialect.has(name));
                seen.facts.in_use = names;
            }
            Some(Err(failure)) => seen.limits.push(failure),
            None => {}
        }

        let overridden = self.inferred.overridden();
        if !overridden.is_empty() {
            let keys = overridden.into_iter().collect::<Vec<_>>().join(", ");
            let message = format!(
                "kong.conf differs from the running Kong (environment, or an edit that was never loaded): {keys}"
            );
            seen.trouble
                .get_or_insert_with(|| Failure::new(Code::CONF_NOT_IN_EFFECT, message));
        }
    }

    /// Infers the loaded plugins without the Admin API, from the proof or from files that were prepared before the workers
    /// started. `None` when neither is known.
    fn started_with(&self, prepared: &KongEnv) -> Option<BTreeMap<String, Option<String>>> {
        let tree = ProcessTree::of(self.prefix())?;
        let mut names = prepared.dialect.expanded(&prepared.plugins().ok()?);
        let memory = self.record.memory();
        match memory.proof_of(&tree) {
            Some(proof) => {
                names.retain(|name| {
                    !proof
                        .wanted
                        .unlisted
                        .iter()
                        .any(|plugin| plugin.as_str() == name)
                });
                names.extend(proof.wanted.listed.keys().map(ToString::to_string));
            }
            None => took(prepared, &tree, false).ok()?,
        }
        Some(names.into_iter().map(|name| (name, None)).collect())
    }

    /// `None` without a status listener, or when it does not answer.
    pub(crate) async fn readiness(&self, prepared: &KongEnv) -> Option<Readiness> {
        let readiness = self.status_api(prepared)?.readiness().await.ok();
        *self.ready_at.lock() = (readiness == Some(Readiness::Ready)).then(Instant::now);
        readiness
    }

    /// As [`Self::readiness`], unless Kong was ready a moment ago. Each answer costs Kong a connection to its database.
    pub(crate) async fn recent_readiness(&self, prepared: &KongEnv) -> Option<Readiness> {
        let was_ready = self
            .ready_at
            .lock()
            .is_some_and(|at| at.elapsed() < READY_FOR);
        if was_ready && prepared.home() == ConfigHome::Database {
            Some(Readiness::Ready)
        } else {
            self.readiness(prepared).await
        }
    }
}
