//! Describes the plugin servers that the user has set up without kctl. A *plugin server* is the
//! process of a plugin in Go, which Kong calls through a Unix socket.
//!
//! In a *takeover* (`kctl plugin install --replace`), kctl replaces such a server with its own. It
//! keeps the priority and the arguments that are found here, and shows the warnings about what it
//! cannot keep. `prepared` has the settings that `kong prepare` last wrote.

mod arguments;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use kctl_conf_editor::kong_conf::servers::is_own;
use kctl_kong::conf::inheritance::belongs_to_process;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::identity::Source;
use kctl_kong::process::plugin_servers::{self, PluginServer};
use kctl_kong::process::{ProcessTree, supervised, utf8_variables};
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{FoundServer, KongRole};
use procfs::process::Process;
use tokio::net::UnixStream;
use tokio::time::Instant;

use super::servers::INTERVAL;
use super::state::{FoundServers, Priority};
use crate::Kong;

/// The time limit for a server's query command. It is short, because the agent's loop waits.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Variables that a shell, OpenResty or systemd gives every process.
const AMBIENT_VARIABLES: [&str; 12] = [
    "_",
    "HOME",
    "INVOCATION_ID",
    "JOURNAL_STREAM",
    "LANG",
    "LOGNAME",
    "OLDPWD",
    "PWD",
    "SHELL",
    "SHLVL",
    "SYSTEMD_EXEC_PID",
    "USER",
];

impl Kong {
    /// The user's servers, by plugin. Repeats the search after a reload, or after [`INTERVAL`].
    pub(super) async fn find_users_servers(
        &self,
        prepared: &KongEnv,
        tree: &ProcessTree,
    ) -> BTreeMap<PluginName, FoundServer> {
        let mut last_search = self.runtime.found_servers().await;
        let worker_pids: Vec<i32> = tree.serving().map(|worker| worker.pid).collect();
        if last_search.worker_pids != worker_pids {
            *last_search = FoundServers {
                worker_pids,
                ..FoundServers::default()
            };
        }
        if last_search
            .searched_at
            .is_some_and(|at| at.elapsed() < INTERVAL)
        {
            return last_search.servers.clone();
        }

        let listed = prepared.plugins().unwrap_or_default();
        for server in plugin_servers::of(prepared) {
            let Some(plugin) = find_users_plugin(&server, &listed) else {
                continue;
            };
            let priority = match last_search.priorities.get(&plugin) {
                Some(priority) => *priority,
                None => self.find_priority(&server, &plugin, prepared, tree).await,
            };
            let report = self
                .describe_server(&server, &plugin, priority, prepared.role())
                .await;
            last_search.priorities.insert(plugin.clone(), priority);
            last_search.servers.insert(plugin, report);
        }
        last_search.searched_at = Some(Instant::now());
        last_search.servers.clone()
    }

    /// Asks the Admin API. Without an answer, runs the server's *query command*, with which Kong
    /// itself learns about the plugin.
    async fn find_priority(
        &self,
        server: &PluginServer,
        plugin: &PluginName,
        prepared: &KongEnv,
        tree: &ProcessTree,
    ) -> Priority {
        if let Some(api) = self.node.admin_api(prepared)
            && let Some(priority) = api.priority_of(plugin.as_str()).await
        {
            return Priority::Known(priority);
        }
        let Some(query) = &server.query else {
            return Priority::Unknown;
        };
        let description = self
            .query_plugin(query, plugin.as_str(), Some(tree), QUERY_TIMEOUT)
            .await;
        let priority = match description {
            Ok(Some(description)) => description["Priority"].as_i64(),
            Ok(None) | Err(_) => None,
        };
        let Some(priority) = priority.and_then(|number| number.try_into().ok()) else {
            return Priority::Unknown;
        };
        // A plugin may take its priority from a variable. So the answer is certain only if the
        // query ran with the same variables as Kong.
        if self.knows_kongs_variables() {
            Priority::Known(priority)
        } else {
            Priority::Likely(priority)
        }
    }

    /// The agent knows Kong's environment if it has read it from the running master process, or if
    /// `kctl node-agent run` has started both the agent and Kong.
    fn knows_kongs_variables(&self) -> bool {
        self.node.identity().source == Source::Master || supervised::is_supervised()
    }

    async fn describe_server(
        &self,
        server: &PluginServer,
        plugin: &PluginName,
        priority: Priority,
        role: KongRole,
    ) -> FoundServer {
        let mut report = FoundServer::default();
        if let Priority::Known(number) | Priority::Likely(number) = priority {
            report.priority = Some(number);
        }
        if let Priority::Likely(number) = priority {
            report.warnings.push(format!(
                "kctl cannot read Kong's variables; without them, {plugin} has the priority {number}"
            ));
        }
        // In Kong's hybrid mode, a control plane runs no server.
        if role != KongRole::ControlPlane {
            self.describe_process(server, plugin, &mut report).await;
        }
        report
    }

    /// Adds the server's arguments to `report`, and warnings about its directory and variables.
    async fn describe_process(
        &self,
        server: &PluginServer,
        plugin: &PluginName,
        report: &mut FoundServer,
    ) {
        let process = find_listener(&self.node.working_dir().join(&server.socket)).await;
        let directory = process
            .as_ref()
            .and_then(|process| process.cwd().ok())
            .unwrap_or_else(|| self.node.working_dir());
        // A server in `/` is unlikely to depend on its directory: daemons start there by default.
        if directory != Path::new("/") {
            report.warnings.push(format!(
                "the new server does not run in {}, where the present one may read files",
                directory.display()
            ));
        }

        if let Some(command) = find_command(process.as_ref(), server, plugin) {
            let real_args = arguments::make_portable(&command, &directory);
            let reported_args = arguments::mask_secrets(&real_args);
            // A takeover cannot reuse the reported arguments if a secret is missing from them.
            let is_any_masked = reported_args != real_args;
            report.has_all_args = !is_any_masked;
            report.args = reported_args;
        }

        if let Some(process) = &process {
            report
                .warnings
                .extend(self.describe_lost_variables(process, plugin));
        }
    }

    /// A warning about the variables of `process` that kctl's server would not get, if any.
    fn describe_lost_variables(&self, process: &Process, plugin: &PluginName) -> Option<String> {
        let kept = self.pick_server_variables(plugin, &self.node.identity().likely_variables());
        let mut lost: Vec<String> = utf8_variables(process.environ().ok()?)
            .filter(|(name, value)| kept.get(name) != Some(value))
            .map(|(name, _)| name)
            .filter(|name| !belongs_to_process(name) && !AMBIENT_VARIABLES.contains(&name.as_str()))
            .collect();
        lost.sort();
        if lost.is_empty() {
            return None;
        }
        Some(format!(
            "the new server lacks the variables {}; \
             set them in the agent's [kong.server_env.{plugin}]",
            lost.join(", ")
        ))
    }
}

/// The plugin among the `listed` ones that `server` runs; `None` for a server of kctl. Kong's
/// library for Go names the socket after the plugin.
fn find_users_plugin(server: &PluginServer, listed: &[String]) -> Option<PluginName> {
    let is_managed_by_kctl = is_own(&server.name);
    let name = server.socket.file_stem()?.to_string_lossy().into_owned();
    if is_managed_by_kctl || !listed.contains(&name) {
        return None;
    }
    PluginName::parse(&name).ok()
}

/// The server's command line. A running process shows it, whichever script or unit has started
/// it. Otherwise it comes from the start command in Kong's settings.
fn find_command(
    process: Option<&Process>,
    server: &PluginServer,
    plugin: &PluginName,
) -> Option<Vec<String>> {
    process
        .and_then(arguments::read_command)
        .or_else(|| arguments::split_command(server.start.as_deref()?, plugin))
}

/// The process that listens on `socket`.
async fn find_listener(socket: &Path) -> Option<Process> {
    let stream = UnixStream::connect(socket).await.ok()?;
    Process::new(stream.peer_cred().ok()?.pid()?).ok()
}
