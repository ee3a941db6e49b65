//! Describes the plugin servers (processes of plugins in Go) that the user has set up without kctl.
//!
//! `kctl plugin install --replace` replaces such a server with one of kctl. It keeps the priority
//! and the arguments that are found here, and shows the warnings about what it cannot keep.

mod arguments;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use kctl_conf_editor::kong_conf::servers::is_own;
use kctl_kong::conf::inheritance::belongs_to_process;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::identity::IdentitySource;
use kctl_kong::process::plugin_servers::{self, PluginServer};
use kctl_kong::process::{ProcessTree, supervised, utf8_variables};
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{FoundServer, KongRole};
use procfs::process::Process;
use tokio::net::UnixStream;
use tokio::time::Instant;

use super::checks::query_plugin;
use super::identity::pick_server_variables;
use super::outages::INTERVAL;
use crate::node::KongNode;

/// The time limit for asking a server's executable. It is short, because the agent's loop waits.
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

/// The last search for the user's servers.
#[derive(Debug, Default)]
pub(super) struct UsersServers {
    searched_at: Option<Instant>,
    worker_pids: Vec<i32>,
    /// The part of each report that has the priority. Kong reads priorities only at a reload, so
    /// it is valid while `worker_pids` run.
    priorities: BTreeMap<PluginName, FoundServer>,
    /// The complete reports.
    servers: BTreeMap<PluginName, FoundServer>,
}

impl UsersServers {
    /// The user's servers, by plugin. Repeats the search after a reload, or after [`INTERVAL`].
    pub async fn find(
        &mut self,
        node: &KongNode,
        prepared: &KongEnv,
        tree: &ProcessTree,
    ) -> BTreeMap<PluginName, FoundServer> {
        let worker_pids: Vec<i32> = tree.serving().map(|worker| worker.pid).collect();
        if self.worker_pids != worker_pids {
            *self = Self {
                worker_pids,
                ..Self::default()
            };
        }
        if self.searched_at.is_some_and(|at| at.elapsed() < INTERVAL) {
            return self.servers.clone();
        }

        let listed = prepared.plugins().unwrap_or_default();
        for server in plugin_servers::of(prepared) {
            let Some(plugin) = find_users_plugin(&server, &listed) else {
                continue;
            };
            let priority = match self.priorities.get(&plugin) {
                Some(priority) => priority.clone(),
                None => describe_priority(node, &server, &plugin, prepared, tree).await,
            };
            let mut report = priority.clone();
            // In Kong's hybrid mode, a control plane runs no server.
            if prepared.role() != KongRole::ControlPlane {
                describe_process(node, &server, &plugin, &mut report).await;
            }
            self.priorities.insert(plugin.clone(), priority);
            self.servers.insert(plugin, report);
        }
        self.searched_at = Some(Instant::now());
        self.servers.clone()
    }
}

/// A report with only the plugin's priority. Asks the Admin API, or else the server's executable,
/// as Kong itself does.
async fn describe_priority(
    node: &KongNode,
    server: &PluginServer,
    plugin: &PluginName,
    prepared: &KongEnv,
    tree: &ProcessTree,
) -> FoundServer {
    let mut report = FoundServer::default();
    if let Some(api) = node.admin_api(prepared) {
        report.priority = api.priority_of(plugin.as_str()).await;
    }
    if report.priority.is_none()
        && let Some(query) = &server.query
        && let Ok(Some(description)) =
            query_plugin(node, query, plugin.as_str(), Some(tree), QUERY_TIMEOUT).await
        && let Some(Ok(number)) = description["Priority"].as_i64().map(i32::try_from)
    {
        report.priority = Some(number);
        // A plugin may take its priority from a variable.
        if !knows_kongs_variables(node) {
            report.warnings.push(format!(
                "kctl cannot read Kong's variables; without them, {plugin} has the priority {number}"
            ));
        }
    }
    report
}

/// The agent knows Kong's environment if it has read it from the running master process, or if
/// `kctl node-agent run` has started both the agent and Kong.
fn knows_kongs_variables(node: &KongNode) -> bool {
    node.identity().source == IdentitySource::Master || supervised::is_supervised()
}

/// Adds the server's arguments to `report`, and warnings about its directory and variables.
async fn describe_process(
    node: &KongNode,
    server: &PluginServer,
    plugin: &PluginName,
    report: &mut FoundServer,
) {
    let process = find_listener(&node.working_dir().join(&server.socket)).await;
    let directory = process
        .as_ref()
        .and_then(|process| process.cwd().ok())
        .unwrap_or_else(|| node.working_dir());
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
        report.has_all_args = reported_args == real_args;
        report.args = reported_args;
    }

    if let Some(process) = &process {
        report
            .warnings
            .extend(describe_lost_variables(node, process, plugin));
    }
}

/// A warning about the variables of `process` that kctl's server would not get, if any.
fn describe_lost_variables(
    node: &KongNode,
    process: &Process,
    plugin: &PluginName,
) -> Option<String> {
    let kept = pick_server_variables(node, plugin, &node.identity().likely_variables());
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
