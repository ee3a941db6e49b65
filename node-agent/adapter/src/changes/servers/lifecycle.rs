//! Keeps each plugin server (the process of a plugin in Go) running while one of Kong's workers may
//! use it, and removes it after the last such worker has ended (invariant I23 in ARCHITECTURE.md).
//!
//! The agent calls this before every observation. For each server's directory (its *home*), it
//! updates the record of the workers that may use the server (its *clients*). A server without
//! clients is removed, unless kong.conf or the output of `kong prepare` still names it.

use std::path::PathBuf;

use kctl_host::blocking::run_blocking;
use kctl_kong::process::ProcessTree;
use kctl_kong::servers::{self, Clients, Server};
use kctl_protocol::runtime::spawn_blocking;
use kctl_protocol::spec::Failure;

use super::prepared_servers;
use crate::Kong;
use crate::changes::prove::check_workers_loaded;

impl Kong {
    /// Keeps every server running that has clients, and removes the unused ones.
    pub(crate) async fn keep_or_remove_servers(&self) {
        self.stop_former_servers().await;

        // `kctl doctor` *renews* a server by adding a successor, and holds a lock until kong.conf
        // names it. Check the locks before reading kong.conf, or the successor could seem unused.
        let homes = Server::homes(&self.node.config.lua_dir);
        let mut existing_servers = homes.iter().filter_map(|home| Server::load(home));
        if homes.is_empty() || existing_servers.any(|server| server.is_being_renewed()) {
            return;
        }

        // Without a readable kong.conf, a configured server could seem unused, so none is removed.
        let is_conf_known =
            self.node.detect_version().await.is_ok() && self.node.read_conf().is_ok();
        let configured_homes = self.configured_homes();
        let tree = ProcessTree::of(self.node.prefix());
        let serving = tree.as_ref().and_then(|tree| self.serving_servers(tree));

        for home in homes {
            // While Kong is down (`tree` is `None`), the agent starts no server. Kong's next start
            // does that, which also puts the server into Kong's cgroup.
            if let (Some(server), Some(tree)) = (Server::load(&home), &tree) {
                let clients = update_clients(&server, tree, serving.as_deref());
                if clients.may_any_run(tree) {
                    self.keep_server(&server, tree).await;
                    continue;
                }
            }

            let is_unused = is_conf_known && !configured_homes.contains(&home);
            if is_unused && let Err(failure) = self.remove_server(home).await {
                tracing::warn!(%failure, "could not remove an old plugin server");
            }
        }
    }

    /// After the agent has moved to another Lua directory, stops the servers in the previous one,
    /// once no worker can use them.
    async fn stop_former_servers(&self) {
        let homes = self
            .node
            .config
            .former_lua_dir
            .as_deref()
            .map(Server::homes)
            .unwrap_or_default();
        for server in homes
            .iter()
            .filter_map(|home| Server::load(home))
            .filter(|server| server.listens_since().is_some())
        {
            if self.configured_homes().contains(&server.home()) {
                continue;
            }
            let may_have_clients = ProcessTree::of(self.node.prefix())
                .is_some_and(|tree| !self.has_only_verified_workers(&tree));
            if !may_have_clients {
                let _panicked = spawn_blocking(move || server.stop()).await;
            }
        }
    }

    /// Whether no change is in progress, no old worker remains, and the agent has verified what all
    /// workers run.
    fn has_only_verified_workers(&self, tree: &ProcessTree) -> bool {
        let state = self.node.state_file.snapshot();
        let is_reload_over = tree.is_settled() && tree.draining().next().is_none();
        if !is_reload_over || state.pending.is_some() {
            return false;
        }
        // A *proof* records the workers that the agent has verified, and their plugins.
        state.proof_of(tree).is_some()
    }

    /// The servers of the workers that take new connections; `None` if they are unknown, as during
    /// a reload.
    ///
    /// It must not read the processes again. `kctl doctor` may have reloaded Kong since `tree` was
    /// read, and the server of its workers would then seem to have no clients.
    fn serving_servers(&self, tree: &ProcessTree) -> Option<Vec<Server>> {
        if !tree.is_settled() {
            return None;
        }
        if let Some(proof) = self.node.state_file.snapshot().proof_of(tree) {
            return Some(self.choose_servers_for(&proof.wanted, Some(tree)));
        }
        // Without a proof, trust the output of `kong prepare` if these workers have loaded it.
        let prepared = self.node.read_prepared().ok()?;
        let is_loaded = check_workers_loaded(&prepared, tree).is_ok();
        is_loaded.then(|| prepared_servers(&prepared))
    }

    /// Starts the server's keeper, the process that restarts it, if that is missing. If the server
    /// stays down, the next observation reports that.
    async fn keep_server(&self, server: &Server, tree: &ProcessTree) {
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
                self.changes.server_groups().forget(&server.home());
            }
            // No keeper had to be started.
            Ok(false) => {}
            Err(failure) => tracing::debug!(%failure, "cannot start the keeper of a plugin server"),
        }
        self.move_server_to_cgroups(server, tree.master).await;
    }

    async fn remove_server(&self, home: PathBuf) -> Result<(), Failure> {
        self.changes.server_groups().forget(&home);
        run_blocking(move || servers::remove(&home)).await
    }
}

/// Updates and returns the record of the workers that may use `server`. `serving` lists the servers
/// of the workers that take new connections; with `None` (unknown), the record stays unchanged.
fn update_clients(server: &Server, tree: &ProcessTree, serving: Option<&[Server]>) -> Clients {
    let recorded = server.clients();
    let Some(serving) = serving else {
        return recorded;
    };
    // A *retired* server is limited to a fixed list of old workers.
    let is_retired = matches!(recorded, Clients::Only(_));

    if serving.contains(server) {
        if is_retired {
            // Another program has reloaded Kong with a former kong.conf, which names this server.
            return save_clients(server, Clients::Any);
        }
        return recorded;
    }
    if is_retired {
        return recorded;
    }
    // Do not retire a server without workers: `kctl doctor` may be about to reload Kong with it.
    if !recorded.may_any_run(tree) {
        return recorded;
    }
    // A reload has replaced the server, but its old workers still run.
    save_clients(server, recorded.retire(tree))
}

/// Records `clients`, and returns them even if the write fails.
fn save_clients(server: &Server, clients: Clients) -> Clients {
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
    use kctl_kong::admin_api::Credentials;
    use kctl_kong::config::{Apply, KongConfig};
    use kctl_kong::process::{ProcessId, Worker};
    use kctl_protocol::digest::Digest;
    use kctl_protocol::spec::{ReleaseRef, Runtime};
    use kctl_reconcile::gateway::Preflight;
    use kctl_reconcile::wanted::WantedPlugins;

    use super::*;
    use crate::Limits;

    fn create_adapter(directory: &Path) -> Kong {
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
            credentials: Credentials::default(),
            server_env: BTreeMap::new(),
        };
        Kong::without_cleanup(config, Limits::default())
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
        let kong = create_adapter(directory.path());
        let plugin = "my-auth".parse().unwrap();
        let release = ReleaseRef {
            runtime: Runtime::Go,
            ..ReleaseRef::new("1.0.0", Digest::of(b""))
        };
        let mut wanted = WantedPlugins::default();
        wanted.change(&plugin, Some(&release));

        // The release has two servers, each with one worker. None of these processes runs.
        let first = Server::new(directory.path(), &plugin, release.digest);
        let servers = [2, 3].map(|pid| {
            let worker = ProcessId { pid, started: 0 };
            let server = first.successor();
            server
                .set_up(None, &BTreeMap::new(), kong.node.prefix())
                .unwrap();
            server
                .record_clients(&Clients::Only([worker].into()))
                .unwrap();
            (server, build_tree(worker))
        });

        for (server, tree) in servers {
            kong.node.state_file.record_proof(&tree, &wanted).unwrap();
            assert_eq!(kong.serving_servers(&tree), Some(vec![server]));
        }
    }
}
