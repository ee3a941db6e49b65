//! Gives the workers of each reload new plugin servers, which no older worker uses (invariant I23
//! in invariants.md). A plugin server is the process of a plugin in Go.
//!
//! Kong's Go library, go-pdk, stores each configuration under a number from Kong, and Kong counts
//! anew after a reload. In a shared server, an old worker would overwrite one route's configuration
//! with that of another.
//!
//! So right before each reload, the agent starts a successor of every server that is in use, and
//! writes its directory (`home`) into kong.conf and into the output of `kong prepare`. Each
//! server has a record of its `clients`, the workers that may use it.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use kctl_conf_editor::kong_conf::ConfChange;
use kctl_host::blocking::run_blocking;
use kctl_host::guarded;
use kctl_kong::process::ProcessTree;
use kctl_kong::servers::{self, Clients, ReleaseServer};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Failure, Purpose};

use super::groups::move_or_stop;
use super::{PluginServers, prepared_servers, settings_of};
use crate::conf_edit::write_conf;
use crate::node::KongNode;
use crate::render::KongCommand;
use crate::render::fast_prepare::{PrefixEdit, edit_prepared};
use crate::render::prepare::prepare;

/// How long an urgent rollback waits for a new server.
const RESCUE_START_TIMEOUT: Duration = Duration::from_secs(3);

impl PluginServers {
    /// Replaces each prepared server that a worker may use, also in kong.conf. Returns the servers
    /// for the next workers. If a new server does not start, a rollback goes on with the current
    /// one, and any other change fails.
    ///
    /// # Errors
    /// Those of [`ReleaseServer::set_up`] and [`ReleaseServer::start`], and of editing and
    /// preparing kong.conf.
    pub(crate) async fn renew(
        &self,
        purpose: Purpose,
        command: &KongCommand,
    ) -> Result<Vec<ReleaseServer>, Failure> {
        let prepared = self.node.read_prepared()?;
        let current = prepared_servers(&prepared);
        if current.is_empty() {
            return Ok(current);
        }
        check_in_lua_dir(&self.node.config.lua_dir, &current)?;
        let tree = self.node.running_processes()?;
        // The locks tell other processes that successors are being set up.
        let _locks: Vec<_> = current
            .iter()
            .map(ReleaseServer::lock_for_renewal)
            .collect();

        let renewals = current.iter().cloned().map(|server| {
            let tree = tree.clone();
            let prefix = self.node.prefix().to_owned();
            run_blocking(move || renew_one(server, &tree, &prefix, purpose))
        });
        let next = join_all(renewals)
            .await
            .into_iter()
            .collect::<Result<Vec<_>, _>>()?;

        if next != current {
            write_servers_to_conf(&self.node, &next)?;
            // Editing the prepared files is faster than `kong prepare`. But Kong encrypts values
            // from vaults with the hash of `.kong_env`, which an edit would change.
            if prepared.has_vault_references() || !replace_homes(&self.node, &current, &next) {
                prepare(&self.node, command).await?;
            }
        }

        // Servers belong in the cgroup of Kong's master. Moving one there may restart it, so move
        // only those that no present worker uses: `renew_one` has reserved them for later workers.
        let only_future_workers = Clients::forked_after(&tree);
        let mut unused = next.clone();
        unused.retain(|server| server.clients() == only_future_workers);
        move_or_stop(&self.groups, unused, tree.master).await?;
        Ok(next)
    }
}

/// Points the prepared files from each of `current` to the server at the same position in `next`.
/// Returns whether that succeeded.
fn replace_homes(node: &KongNode, current: &[ReleaseServer], next: &[ReleaseServer]) -> bool {
    let mut pairs = current.iter().zip(next);
    pairs.all(|(from, to)| edit_prepared(node, &PrefixEdit::between(&from.home(), &to.home())))
}

fn write_servers_to_conf(node: &KongNode, servers: &[ReleaseServer]) -> Result<(), Failure> {
    // Repeat the present value, because `None` would remove kctl's entry from the Lua path.
    let link_dir = node.read_conf()?.conf.link_dir(&node.managed_path);
    let change = ConfChange {
        link_dir,
        servers: Some(settings_of(node.dialect().version, servers)),
        ..ConfChange::default()
    };
    write_conf(node, &change)
}

/// Checks that all `servers` are in the agent's own directory.
///
/// Kong's user can write the prepared files, and must not choose the programs that root runs.
fn check_in_lua_dir(lua_dir: &Path, servers: &[ReleaseServer]) -> Result<(), Failure> {
    let homes = ReleaseServer::homes(lua_dir);
    let Some(foreign) = servers
        .iter()
        .find(|server| !homes.contains(&server.home()))
    else {
        return Ok(());
    };
    let message = format!(
        "the prepared configuration names the plugin server in {}, which is not in {}",
        foreign.home().display(),
        lua_dir.display()
    );
    Err(Failure::new(Code::NOT_ARMED, message))
}

/// Checks that this process runs as the owner of the existing servers. Otherwise `kctl doctor`
/// would add servers which that owner cannot remove.
pub(crate) fn check_owns_servers(lua_dir: &Path) -> Result<(), Failure> {
    let mut owners = ReleaseServer::homes(lua_dir)
        .into_iter()
        .filter_map(|home| find_owner(&home));
    let Some(owner) = owners.find(|owner| *owner != rustix::process::geteuid().as_raw()) else {
        return Ok(());
    };
    let message = format!(
        "a reload replaces the plugin servers in {}, which belong to user {owner}; \
         run the command as that user",
        lua_dir.display()
    );
    Err(Failure::new(Code::WRONG_USER, message))
}

/// Returns the server for the next workers: a newly started successor if workers already use
/// `current`, and otherwise `current` itself. Blocks while the successor starts.
fn renew_one(
    current: ReleaseServer,
    tree: &ProcessTree,
    prefix: &Path,
    purpose: Purpose,
) -> Result<ReleaseServer, Failure> {
    // Kong's control plane in hybrid mode runs no server, so no Unix user is set for it there.
    let Some(user) = current.user() else {
        return Ok(current);
    };
    if !current.clients().may_any_run(tree) {
        // No worker uses it yet, so the next workers can have it.
        current.record_clients(&Clients::forked_after(tree))?;
        return Ok(current);
    }

    let next = current.successor();
    let start = || {
        next.set_up(Some(&user), &current.variables(), prefix)?;
        next.record_clients(&Clients::forked_after(tree))?;
        next.start_once(if purpose == Purpose::Rescue {
            RESCUE_START_TIMEOUT
        } else {
            servers::START_TIMEOUT
        })
    };
    let Err(failure) = start() else {
        return Ok(next);
    };

    // Remove the successor that did not start.
    let _retried_later = servers::remove(&next.home());
    share_or_fail(current, tree, purpose, failure)
}

/// Handles the `failure` to start a successor. A return to a former release goes on, and lets old
/// and new workers share `current`. Any other change fails.
fn share_or_fail(
    current: ReleaseServer,
    tree: &ProcessTree,
    purpose: Purpose,
    failure: Failure,
) -> Result<ReleaseServer, Failure> {
    if !purpose.goes_back() {
        let message = format!(
            "each reload needs a new server beside the running one, but {}",
            failure.message
        );
        return Err(Failure { message, ..failure });
    }
    tracing::warn!(%failure, "old and new workers share a plugin server");
    current.record_clients(&Clients::Shared {
        master: tree.master,
        why: failure.message,
    })?;
    Ok(current)
}

/// Warns if a rollback has let old and new workers share `server`. A wrong configuration may
/// outlast the old workers, so the warning stays until Kong restarts with another master.
pub(super) fn shared_server_warning(server: &ReleaseServer, tree: &ProcessTree) -> Option<Failure> {
    let Clients::Shared { master, why } = server.clients() else {
        return None;
    };
    let message = format!(
        "a route may get another route's configuration of {}, so restart Kong; \
         a rollback had to go on without a new server: {why}",
        server.plugin
    );
    (master == tree.master).then(|| Failure::new(Code::PLUGIN_SERVER_SHARED, message))
}

/// The user who controls a server's home: a user other than root who owns it or a directory above
/// it, and otherwise its owner.
fn find_owner(home: &Path) -> Option<u32> {
    let non_root_owner = guarded::find_other_owner(home).map(|other| other.user);
    let direct_owner = home.metadata().ok()?.uid();
    Some(non_root_owner.unwrap_or(direct_owner))
}
