//! The part of `kctl node init` for a Kong that has plugins from `--local`, the mode in which kctl
//! works without a cluster. It takes two steps:
//!
//! 1. [`LocalPlugins::hand_over`] gives the new agent the same Lua directory, and the state file of
//!    `--local`. So neither kong.conf nor the running Kong changes.
//! 2. [`LocalPlugins::adopt`] makes the cluster manage the plugins. A node may not bring plugins
//!    into its group, so this needs the credentials of the user.

// This runs as root on another user's files. The lint bans file calls that follow symbolic links.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::path::Path;
use std::time::Duration;

use kctl_client::options::{FlowArgs, ProgressStyle};
use kctl_client::paths::find_lua_dirs;
use kctl_client::progress::{self, verdict};
use kctl_client::query::get_node;
use kctl_client::{Client, CommandOutcome};
use kctl_host::durable;
use kctl_host::guarded::{GuardedPath, find_other_owner};
use kctl_kong_adapter::adapter_state::AdapterStateFile;
use kctl_node_agent::config::NodeAgentConfig;
use kctl_node_agent::ledger::Ledger;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{NodeId, PluginName};
use kctl_reconcile::ledger_state::LedgerState;
use kctl_setup::local::directory::{self, LocalDirectory};
use kctl_setup::machine::write_error;

use crate::commands::node::adopt;

/// Time limit for the first answer. The user's context may be that of another cluster, which is
/// gone.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub struct LocalPlugins {
    pub directory: LocalDirectory,
    /// The content of the state file (the ledger) of the agent that `--local` runs.
    state: LedgerState,
}

impl LocalPlugins {
    /// The directory of `--local` from which the Kong of `conf` loads plugins, whichever user made
    /// it.
    pub fn find(conf: &Path) -> Result<Option<Self>, Fault> {
        let lua_dirs = find_lua_dirs(conf);
        let Some(root) = lua_dirs.iter().find_map(|dir| directory::find_root_of(dir)) else {
            return Ok(None);
        };
        let directory = LocalDirectory::lock(root)?;
        let state = Ledger::peek(&directory.agent())?;

        // Only `--local` itself can finish or roll back a change that it began.
        if let Some(plugin) = find_unfinished_change(&state) {
            let message =
                format!("a change of {plugin} with --local is not finished; nothing was changed");
            return Err(
                Fault::new(Code::PLUGIN_BUSY, message).hint("finish it first: kctl status --local")
            );
        }
        check_tree_owners(root, &state)?;
        Ok(Some(Self { directory, state }))
    }

    /// Copies the state of `--local` to the agent. Then renames the old state directory, because a
    /// later `--local` command would use it and undo what the cluster has changed.
    #[expect(clippy::disallowed_methods, reason = "it reads the clock")]
    pub fn hand_over(&self, agent: &NodeAgentConfig) -> Result<(), Fault> {
        let mut ledger = Ledger::lock(agent)?;
        let local_agent = self.directory.agent();
        let local_state_dir = self.directory.state();
        AdapterStateFile::copy(&local_agent, &agent.state_dir)
            .map_err(|e| write_error(&agent.state_dir, &e))?;
        ledger
            .try_update("ledger.managed", |record| {
                record.take_over(self.state.clone())
            })
            .map_err(|shortage| Fault::new(shortage.code, shortage.message))?;

        // kctl runs as root, and the directory may belong to another user. `GuardedPath` keeps that
        // user's symbolic links from redirecting the rename.
        let backup_name = format!("state.{}", jiff::Timestamp::now().as_second());
        GuardedPath::to_change(&local_state_dir)
            .and_then(|place| {
                durable::rename(
                    "takeover",
                    &place.pinned(),
                    &place.sibling(backup_name).pinned(),
                )
            })
            .map_err(|e| write_error(&local_state_dir, &e))
    }

    /// Lets the cluster manage those of the plugins that its group does not have.
    pub async fn adopt(&self, client: &Client, node: &NodeId) -> CommandOutcome {
        let call = get_node(client, node.as_str());
        let Ok(response) = tokio::time::timeout(FIRST_RESPONSE_TIMEOUT, call).await else {
            return Err(Fault::new(Code::UNREACHABLE, "no member of your context answers").into());
        };
        let view = response?;

        // `proven.listed` has the plugins that `--local` last verified in Kong. `view.found` has
        // the plugins on the node that the cluster does not manage.
        let local_plugins = &self.state.proven.listed;
        for unmanaged in &view.found {
            let is_placed_by_kctl = !unmanaged.method.is_empty();
            let is_local = local_plugins
                .keys()
                .any(|plugin| plugin.as_str() == unmanaged.name);
            if is_placed_by_kctl && is_local {
                adopt_and_wait(client, node, &unmanaged.name).await?;
            }
        }
        Ok(())
    }
}

async fn adopt_and_wait(client: &Client, node: &NodeId, plugin: &str) -> CommandOutcome {
    let (_, accepted) = adopt::start(client, node.as_str(), plugin, &FlowArgs::default()).await?;
    let Some(operation) = accepted.operation else {
        // The cluster manages the plugin already.
        return Ok(());
    };
    let no_timeout = None;
    let final_view = progress::follow(
        client,
        &operation,
        ProgressStyle::None,
        no_timeout,
        progress::is_done,
    )
    .await?;
    verdict::ensure_succeeded(client, &final_view)
}

/// Names a plugin whose change has not ended. The state file's `spec` has the wanted plugins.
fn find_unfinished_change(state: &LedgerState) -> Option<&PluginName> {
    let plugins = &state.spec.as_ref()?.plugins;
    // A pending rollback concerns the whole node, so any plugin serves for the message.
    if state.rollback_due {
        return plugins.keys().next();
    }
    plugins
        .iter()
        .find(|(_, plugin)| !plugin.operation.is_empty())
        .map(|(name, _)| name)
}

/// Fails unless every LuaRocks tree in the state file belongs to the state file's owner. Otherwise
/// that user could make the agent install rocks into a tree of root.
fn check_tree_owners(local_dir: &Path, state: &LedgerState) -> Result<(), Fault> {
    let Some(ledger_owner) = find_other_owner(local_dir) else {
        // The state file belongs to root.
        return Ok(());
    };
    for (plugin, release) in &state.proven.listed {
        let Some(tree) = release.method.shared_tree() else {
            continue;
        };
        let tree_owner = find_other_owner(&tree.join("share/lua/5.1"));
        let has_same_owner = tree_owner.is_some_and(|owner| owner.user == ledger_owner.user);
        if !has_same_owner {
            let message = format!(
                "{plugin} is in the tree {}, which does not belong to user {}; nothing was changed",
                tree.display(),
                ledger_owner.user
            );
            return Err(Fault::new(Code::TREE_NOT_WRITABLE, message)
                .hint(format!("as that user: kctl plugin remove {plugin} --local")));
        }
    }
    Ok(())
}

/// What is left to do if [`LocalPlugins::adopt`] did not run, or failed.
pub fn not_adopted_warning(node: &NodeId) -> String {
    format!(
        "the plugins from --local keep running, but the cluster does not manage them yet. Where \
         you are logged in: kctl node adopt {node}"
    )
}
