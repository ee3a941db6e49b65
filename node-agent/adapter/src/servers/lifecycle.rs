//! Keeps each plugin server (the process of a plugin in Go) running while one of Kong's workers may
//! use it, and removes it after the last such worker has ended (invariant I23 in invariants.md).
//!
//! The agent calls this before every observation. It updates each server's record of the workers
//! that may use it (`clients`). It removes the directory (`home`) of a server without such workers,
//! unless kong.conf or the output of `kong prepare` still names it.

use kctl_host::blocking::run_blocking;
use kctl_kong::process::ProcessTree;
use kctl_kong::servers::{self, Clients, ReleaseServer};
use kctl_protocol::runtime::spawn_blocking;

use super::groups::move_once;
use super::{PluginServers, choose_servers_for, configured_homes, prepared_servers};
use crate::adapter_state::AdapterState;
use crate::changes::prove::check_workers_loaded;
use crate::node::KongNode;

impl PluginServers {
    /// Keeps every server running that has clients, and removes the unused ones.
    pub(crate) async fn keep_or_remove(&self) {
        stop_former_servers(&self.node).await;

        // `kctl doctor` replaces a server by adding a successor, and holds a lock until kong.conf
        // names it. Check the locks before reading kong.conf, or the successor could seem unused.
        let homes = ReleaseServer::homes(&self.node.config.lua_dir);
        let mut existing_servers = homes.iter().filter_map(|home| ReleaseServer::load(home));
        if homes.is_empty() || existing_servers.any(|server| server.is_being_renewed()) {
            return;
        }

        // Without a readable kong.conf, a configured server could seem unused, so none is removed.
        let is_conf_known =
            self.node.detect_version().await.is_ok() && self.node.read_conf().is_ok();
        let configured_homes = configured_homes(&self.node);
        let tree = ProcessTree::of(self.node.prefix());
        let serving = tree
            .as_ref()
            .and_then(|tree| serving_servers(&self.node, tree));

        for home in homes {
            // While Kong is down (`tree` is `None`), the agent starts no server. Kong's next start
            // does that, which also puts the server into Kong's cgroup.
            if let (Some(server), Some(tree)) = (ReleaseServer::load(&home), &tree) {
                let clients = update_clients(&server, tree, serving.as_deref());
                if clients.may_any_run(tree) {
                    self.keep_server(&server, tree).await;
                    continue;
                }
            }

            if is_conf_known && !configured_homes.contains(&home) {
                self.groups.lock().forget(&home);
                if let Err(failure) = run_blocking(move || servers::remove(&home)).await {
                    tracing::warn!(%failure, "could not remove an old plugin server");
                }
            }
        }
    }

    /// Starts the server's keeper, the process that restarts it, if that is missing. If the server
    /// stays down, the next observation reports that.
    async fn keep_server(&self, server: &ReleaseServer, tree: &ProcessTree) {
        // Replace the program of an outdated keeper and end it. `keep_running` starts the new one.
        let server_copy = server.clone();
        let _panicked = spawn_blocking(move || server_copy.renew_keeper()).await;
        match server.keep_running() {
            Ok(true) => {
                tracing::info!(
                    plugin = %server.plugin,
                    "started the keeper of a plugin server again"
                );
                // Forget the last move into Kong's cgroups, so that it is repeated below.
                self.groups.lock().forget(&server.home());
            }
            // No keeper had to be started.
            Ok(false) => {}
            Err(failure) => tracing::debug!(%failure, "cannot start the keeper of a plugin server"),
        }
        move_once(&self.groups, server.clone(), tree.master).await;
    }
}

/// After the agent has moved to another Lua directory, stops the servers in the previous one,
/// once no worker can use them.
async fn stop_former_servers(node: &KongNode) {
    let Some(former_dir) = &node.config.former_lua_dir else {
        return;
    };
    let homes = ReleaseServer::homes(former_dir);
    for server in homes.iter().filter_map(|home| ReleaseServer::load(home)) {
        if server.listens_since().is_none() || configured_homes(node).contains(&server.home()) {
            continue;
        }
        let tree = ProcessTree::of(node.prefix());
        let state = node.state_file.snapshot();
        if tree.is_none_or(|tree| has_only_verified_workers(&state, &tree)) {
            let _panicked = spawn_blocking(move || server.stop()).await;
        }
    }
}

/// Whether no change is in progress, no old worker remains, and the agent has verified what all
/// workers run.
fn has_only_verified_workers(state: &AdapterState, tree: &ProcessTree) -> bool {
    let is_reload_over = tree.is_settled() && tree.draining().next().is_none();
    is_reload_over && state.pending.is_none() && state.proof_of(tree).is_some()
}

/// The servers of the workers that take new connections; `None` if they are unknown, as during
/// a reload.
///
/// It must not read the processes again. `kctl doctor` may have reloaded Kong since `tree` was
/// read, and the server of its workers would then seem to have no clients.
fn serving_servers(node: &KongNode, tree: &ProcessTree) -> Option<Vec<ReleaseServer>> {
    if !tree.is_settled() {
        return None;
    }
    if let Some(proof) = node.state_file.snapshot().proof_of(tree) {
        return Some(choose_servers_for(node, &proof.wanted, Some(tree)));
    }
    // Without a proof, trust the output of `kong prepare` if these workers have loaded it.
    let prepared = node.read_prepared().ok()?;
    let is_loaded = check_workers_loaded(&prepared, tree).is_ok();
    is_loaded.then(|| prepared_servers(&prepared))
}

/// Updates and returns the record of the workers that may use `server`. `serving` lists the servers
/// of the workers that take new connections; with `None` (unknown), the record stays unchanged.
fn update_clients(
    server: &ReleaseServer,
    tree: &ProcessTree,
    serving: Option<&[ReleaseServer]>,
) -> Clients {
    let recorded = server.clients();
    let Some(serving) = serving else {
        return recorded;
    };
    let is_limited_to_old_workers = matches!(recorded, Clients::Only(_));
    let is_serving = serving.contains(server);
    let clients = if is_serving && is_limited_to_old_workers {
        // Another program has reloaded Kong with a former kong.conf, which names this server.
        Clients::Any
    } else if !is_serving && !is_limited_to_old_workers && recorded.may_any_run(tree) {
        // A reload has replaced the server, so limit it to the old workers that still run. A server
        // without workers stays as it is: `kctl doctor` may be about to reload Kong with it.
        recorded.retire(tree)
    } else {
        return recorded;
    };
    if let Err(failure) = server.record_clients(&clients) {
        tracing::debug!(%failure, "cannot record the workers of a plugin server");
    }
    clients
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::path::Path;

    use kctl_host::rights::Rights;
    use kctl_kong::admin_api::AdminCredentials;
    use kctl_kong::config::{Apply, KongConfig};
    use kctl_kong::process::{ProcessId, Worker};
    use kctl_protocol::digest::Digest;
    use kctl_protocol::spec::{ReleaseRef, Runtime};
    use kctl_reconcile::gateway::Preflight;
    use kctl_reconcile::wanted::WantedPlugins;

    use super::*;
    use crate::Limits;

    fn open_node(directory: &Path) -> KongNode {
        let config = KongConfig {
            bin: directory.join("kong"),
            conf: directory.join("kong.conf"),
            prefix: directory.join("prefix"),
            nginx_conf: None,
            state_dir: directory.to_owned(),
            lua_dir: directory.to_owned(),
            former_lua_dir: None,
            starts_kong: false,
            preflight: Preflight::Parse,
            apply: Apply::Reload,
            credentials: AdminCredentials::default(),
            server_env: BTreeMap::new(),
        };
        KongNode::open(config, Limits::default())
    }

    fn build_tree(worker: ProcessId) -> ProcessTree {
        ProcessTree {
            master: ProcessId { pid: 1, started: 0 },
            rights: Rights::own(),
            stopped: false,
            workers: vec![Worker {
                id: worker,
                draining: false,
            }],
            starting: 0,
        }
    }

    #[test]
    fn workers_keep_their_server_if_kongs_processes_have_changed_since_they_were_read() {
        let directory = tempfile::tempdir().unwrap();
        let node = open_node(directory.path());
        let plugin = "my-auth".parse().unwrap();
        let release = ReleaseRef {
            runtime: Runtime::Go,
            ..ReleaseRef::new("1.0.0", Digest::of(b""))
        };
        let mut wanted = WantedPlugins::default();
        wanted.change(&plugin, Some(&release));

        // The release has two servers, each with one worker. None of these processes runs.
        let first = ReleaseServer::new(directory.path(), &plugin, release.digest);
        let servers = [2, 3].map(|pid| {
            let worker = ProcessId { pid, started: 0 };
            let server = first.successor();
            server
                .set_up(None, &BTreeMap::new(), node.prefix())
                .unwrap();
            server
                .record_clients(&Clients::Only([worker].into()))
                .unwrap();
            (server, build_tree(worker))
        });

        for (server, tree) in servers {
            node.state_file.record_proof(&tree, &wanted).unwrap();
            assert_eq!(serving_servers(&node, &tree), Some(vec![server]));
        }
    }
}
