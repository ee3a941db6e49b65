//! Checks that Kong gets a plugin in Go from kctl's server: before a change ([`test_servers`]),
//! after a reload ([`prove_server`]), and whenever the agent observes Kong ([`check_usable`]).
//!
//! Kong reaches a plugin server through a unix socket. It learns the server's plugins by running
//! the command in `pluginserver_NAME_query_cmd`. Three things can get in the way: a Lua plugin of
//! the same name, a server of the user with the same plugin, and workers that cannot connect.
//!
//! `prepared` has the settings in Kong's `.kong_env`, and `tree` its master and workers.

use std::time::Duration;

use kctl_conf_editor::kong_conf::servers as settings;
use kctl_conf_editor::node_conf::NodeConf;
use kctl_host::blocking::run_blocking;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::installation::cli::KongCli;
use kctl_kong::installation::resolve;
use kctl_kong::process::{self, ProcessTree, plugin_servers};
use kctl_kong::servers::{self, ReleaseServer, dump};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Failure, KongRole};
use kctl_reconcile::wanted::WantedPlugins;
use serde_json::Value;

use super::identity::{setting, workers_user};
use super::{choose_servers, set_up_server};
use crate::node::KongNode;

/// A worker of Kong 3.1 to 3.4 tries a socket for 20 s after its start, and then skips the plugin
/// for good. This value leaves a margin.
const WORKER_CONNECT_WINDOW: Duration = Duration::from_secs(15);

/// Checks that each server of `wanted` that does not run yet would start, and that Kong would
/// use it with the kong.conf `edited`. Leaves none of them running.
pub(crate) async fn test_servers(
    node: &KongNode,
    wanted: &WantedPlugins,
    edited: &[u8],
) -> Result<(), Failure> {
    for server in choose_servers(node, wanted) {
        if server.is_running() {
            continue;
        }
        let lua_path = setting(node, "lua_package_path").unwrap_or_default();
        check_not_shadowed(node, &server, &lua_path)?;
        check_no_rival(node, &server, edited).await?;
        set_up_server(node, &server).await?;
        run_blocking(move || server.preflight()).await?;
    }
    Ok(())
}

/// Checks that no server of the user has the same plugin, because Kong would use only one of
/// them. `edited` is the kong.conf that Kong is about to load.
async fn check_no_rival(
    node: &KongNode,
    server: &ReleaseServer,
    edited: &[u8],
) -> Result<(), Failure> {
    let dialect = node.dialect();
    let plugin = server.plugin.as_str();
    let conf = NodeConf::parse(edited, dialect.grammar)?;
    let tree = ProcessTree::of(node.prefix());
    for other in plugin_servers::configured(|key| conf.get(key), dialect.version) {
        let is_managed_by_kctl = settings::is_own(&other.name);
        if is_managed_by_kctl {
            continue;
        }
        let Some(query) = other.query else {
            continue;
        };
        let description =
            query_plugin(node, &query, plugin, tree.as_ref(), node.limits.command).await?;
        if description.is_some() {
            let message = format!(
                "the plugin server `{}` has {plugin} too, and kctl replaces only a server of \
                 go-pdk; give one of them another name",
                other.name
            );
            return Err(Failure::new(Code::PLUGIN_NOT_OURS, message));
        }
    }
    Ok(())
}

/// Runs the query command of a user's server as Kong does, with its user and
/// variables. Returns the description of `plugin`, if the server has it.
pub(super) async fn query_plugin(
    node: &KongNode,
    query: &str,
    plugin: &str,
    tree: Option<&ProcessTree>,
    limit: Duration,
) -> Result<Option<Value>, Failure> {
    let words = dump::split_query(query);
    let Some((program, args)) = words.split_first() else {
        return Ok(None);
    };
    let args = Vec::from_iter(args.iter().map(String::as_str));
    let cli = KongCli {
        bin: program.into(),
        ..node.cli(tree)?
    };
    let output = cli
        .run_in(&node.working_dir(), &args, &cli.identity.variables, limit)
        .await?;
    Ok(find_in_dump(output.stdout.expose(), plugin))
}

/// Checks that no Lua module has the plugin's name. Kong would prefer it to the plugin server.
fn check_not_shadowed(
    node: &KongNode,
    server: &ReleaseServer,
    lua_path: &str,
) -> Result<(), Failure> {
    let plugin = &server.plugin;
    // Search the Lua path without kctl's own entries.
    let path = node
        .dialect()
        .expand_lua_path(&node.managed_path.strip_from(lua_path));
    let directory = node.working_dir();
    let find = |part| resolve::resolve(&path, &directory, &format!("kong.plugins.{plugin}.{part}"));
    let Some(found) = ["handler", "schema"].into_iter().find_map(find) else {
        return Ok(());
    };

    let message = format!(
        "Kong would load {} instead of the plugin server of {plugin}; remove that copy",
        found.display()
    );
    Err(Failure::new(Code::FILES_SHADOWED, message))
}

/// Proves that the workers of `tree` get the release from `server`.
pub(crate) fn prove_server(
    node: &KongNode,
    server: &ReleaseServer,
    prepared: &KongEnv,
    tree: &ProcessTree,
) -> Result<(), Failure> {
    check_not_shadowed(node, server, &node.running_lua_path(prepared))?;
    check_usable(node, server, prepared, tree)?;
    // A control plane runs no server.
    if prepared.role() == KongRole::ControlPlane {
        return Ok(());
    }
    // One of the workers that use the server must take new connections.
    if !server.clients().is_any_serving(tree) {
        let message = format!("Kong's workers use a former server of {}", server.plugin);
        return Err(Failure::new(Code::RELOAD_NOT_TAKEN, message));
    }
    // Finally, the release's own executable must be what listens on the socket.
    server.prove()
}

/// Whether a serving worker started so long before the server listened that it may have stopped
/// trying to connect; see [`WORKER_CONNECT_WINDOW`].
fn may_worker_have_given_up(node: &KongNode, server: &ReleaseServer, tree: &ProcessTree) -> bool {
    // Workers that passed the checks after a reload have reached the socket once, which is enough.
    let proof = node.state_file.snapshot().proof;
    let proven_workers = proof.map(|proof| proof.workers).unwrap_or_default();
    // In ticks since boot, like `worker.started`.
    let earliest_safe_start = server
        .listens_since()
        .and_then(|since| since.checked_sub(WORKER_CONNECT_WINDOW))
        .map(process::ticks_of);
    earliest_safe_start.is_some_and(|earliest| {
        tree.serving()
            .any(|worker| worker.started < earliest && !proven_workers.contains(&worker))
    })
}

/// Checks that the workers of `tree` can use the server whenever it listens. Cheap enough for
/// every observation.
pub(super) fn check_usable(
    node: &KongNode,
    server: &ReleaseServer,
    prepared: &KongEnv,
    tree: &ProcessTree,
) -> Result<(), Failure> {
    let unusable = |reason: &str| {
        let message = format!("the server of {} {reason}", server.plugin);
        Err(Failure::new(Code::PLUGIN_SERVER_DOWN, message))
    };
    // A control plane runs no server.
    if prepared.role() == KongRole::ControlPlane {
        return Ok(());
    }
    let Some(kong_user) = workers_user(tree) else {
        return Ok(());
    };
    if !server
        .user()
        .is_some_and(|server_user| kong_user.can_reach(&server_user))
    {
        return unusable("does not run as the user of Kong's workers");
    }

    // The versions that give up, 3.1 to 3.4, are the same that need a start command.
    let is_affected_version = servers::needs_start_command(prepared.dialect.version);
    if is_affected_version && may_worker_have_given_up(node, server, tree) {
        return unusable(
            "began to listen so late that a worker may skip the plugin until the next reload",
        );
    }
    Ok(())
}

/// Finds `plugin` in the output of a server's query command.
fn find_in_dump(dump: &str, plugin: &str) -> Option<Value> {
    let dump: Value = serde_json::from_str(dump).unwrap_or_default();
    // The output is an object with the list `Plugins`, or the bare list.
    let plugins = dump.get("Plugins").unwrap_or(&dump).as_array();
    plugins?
        .iter()
        .find(|entry| entry["Name"] == plugin)
        .cloned()
}
