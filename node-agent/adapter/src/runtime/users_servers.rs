//! Finds how the plugin servers run that were set up without kctl, so that a takeover can keep
//! their priority and arguments.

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
use kctl_shared::name::PluginName;
use kctl_shared::spec::{FoundServer, KongRole};
use procfs::process::Process;
use tokio::net::UnixStream;
use tokio::time::Instant;

use super::servers::INTERVAL;
use super::state::{FoundServers, Priority};
use crate::Kong;

/// A query delays the agent's observation.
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
    /// The user's servers whose socket has the name of a listed plugin, as with go-pdk.
    pub(super) async fn find_users_servers(
        &self,
        prepared: &KongEnv,
        tree: &ProcessTree,
    ) -> BTreeMap<PluginName, FoundServer> {
        let mut last = self.runtime.found_servers().await;
        let worker_pids: Vec<i32> = tree.serving().map(|worker| worker.pid).collect();
        if last.worker_pids != worker_pids {
            *last = FoundServers {
                worker_pids,
                ..FoundServers::default()
            };
        }
        if last.searched_at.is_some_and(|at| at.elapsed() < INTERVAL) {
            return last.servers.clone();
        }

        let listed = prepared.plugins().unwrap_or_default();
        for server in plugin_servers::of(prepared) {
            let name = server
                .socket
                .file_stem()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            if let Ok(plugin) = PluginName::parse(&name)
                && listed.contains(&name)
                && !is_own(&server.name)
            {
                let priority = match last.priorities.get(&plugin) {
                    Some(priority) => *priority,
                    None => self.find_priority(&server, &plugin, prepared, tree).await,
                };
                let found = self
                    .describe_server(&server, &plugin, priority, prepared.role())
                    .await;
                last.priorities.insert(plugin.clone(), priority);
                last.servers.insert(plugin, found);
            }
        }
        last.searched_at = Some(Instant::now());
        last.servers.clone()
    }

    async fn find_priority(
        &self,
        server: &PluginServer,
        plugin: &PluginName,
        prepared: &KongEnv,
        tree: &ProcessTree,
    ) -> Priority {
        if let Some(api) = self.admin_api(prepared)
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
        let priority = description
            .ok()
            .flatten()
            .and_then(|plugin| plugin["Priority"].as_i64()?.try_into().ok());
        let has_kongs_variables =
            self.identity().source == Source::Master || supervised::is_supervised();
        match priority {
            Some(priority) if has_kongs_variables => Priority::Known(priority),
            Some(priority) => Priority::Likely(priority),
            None => Priority::Unknown,
        }
    }

    async fn describe_server(
        &self,
        server: &PluginServer,
        plugin: &PluginName,
        priority: Priority,
        role: KongRole,
    ) -> FoundServer {
        let mut found = FoundServer::default();
        if let Priority::Known(number) | Priority::Likely(number) = priority {
            found.priority = Some(number);
        }
        if let Priority::Likely(number) = priority {
            found.warnings.push(format!(
                "kctl cannot read Kong's variables; without them, {plugin} has the priority {number}"
            ));
        }
        // A control plane runs no server.
        if role == KongRole::ControlPlane {
            return found;
        }

        // The process shows its arguments, whichever script or unit has started it.
        let process = find_listener(&self.working_dir().join(&server.socket)).await;
        let directory = process
            .as_ref()
            .and_then(|process| process.cwd().ok())
            .unwrap_or_else(|| self.working_dir());
        let command = process
            .as_ref()
            .and_then(arguments::read_command)
            .or_else(|| arguments::split_command(server.start.as_deref()?, plugin));
        if directory != Path::new("/") {
            found.warnings.push(format!(
                "the new server does not run in {}, where the present one may read files",
                directory.display()
            ));
        }
        if let Some(command) = command {
            let args = arguments::make_portable(&command, &directory);
            found.args = arguments::mask_secrets(&args);
            found.has_all_args = found.args == args;
        }
        found
            .warnings
            .extend(process.and_then(|process| self.describe_lost_variables(&process, plugin)));
        found
    }

    fn describe_lost_variables(&self, process: &Process, plugin: &PluginName) -> Option<String> {
        let kept = self.pick_server_variables(plugin, &self.identity().likely_variables());
        let mut lost: Vec<String> = utf8_variables(process.environ().ok()?)
            .filter(|(name, value)| kept.get(name) != Some(value))
            .map(|(name, _)| name)
            .filter(|name| !belongs_to_process(name) && !AMBIENT_VARIABLES.contains(&name.as_str()))
            .collect();
        lost.sort();
        (!lost.is_empty()).then(|| format!(
            "the new server lacks the variables {}; set them in the agent's [kong.server_env.{plugin}]",
            lost.join(", ")
        ))
    }
}

async fn find_listener(socket: &Path) -> Option<Process> {
    let stream = UnixStream::connect(socket).await.ok()?;
    Process::new(stream.peer_cred().ok()?.pid()?).ok()
}
