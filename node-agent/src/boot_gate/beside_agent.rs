//! Decides whether Kong may start while an agent runs on the node.
//!
//! The boot gate, the command that runs before Kong's start, must then leave the node to the agent.
//! It only compares kong.conf and the plugin files with the desired state (the *spec*) in the
//! agent's state file (the *ledger*).
//!
//! kong.conf loads kctl's plugins through a *link directory*, which has symbolic links to their
//! releases. Messages call it a generation directory.

use std::path::Path;

use kctl_kong_adapter::{Kong, Limits};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_reconcile::boot_plan;
use kctl_reconcile::wanted::WantedPlugins;

use super::{BootObstacle, DECOMMISSIONED_MESSAGE, is_decommissioned, to_fault};
use crate::config::NodeAgentConfig;
use crate::ledger::Ledger;
use crate::packages::Packages;

/// Checks that everything is in place for Kong. Returns a sentence for the user.
pub(super) fn check_beside_agent(config: &NodeAgentConfig) -> Result<String, BootObstacle> {
    let ledger = Ledger::peek(&config.state_dir)?;
    if is_decommissioned(&ledger) {
        return Ok(DECOMMISSIONED_MESSAGE.into());
    }

    let Some(spec) = &ledger.spec else {
        return Err(not_ready("the agent has no spec yet"));
    };

    let kong = Kong::without_cleanup(config.kong()?, Limits::default());
    let (names_in_conf, link_dir) = kong.read_configured_plugins().map_err(to_fault)?;
    // The releases that the gate would give Kong if no agent ran.
    let plan = boot_plan::plan(spec, &ledger, &names_in_conf);
    let packages = Packages::read_only(&config.lua_dir);

    for (plugin, release) in &plan.wanted.listed {
        if !names_in_conf.iter().any(|name| name == plugin.as_str()) {
            return Err(not_ready(&format!("kong.conf does not list {plugin}")));
        }
        if !packages.verify(plugin, &release.placement()) {
            return Err(not_ready(&format!(
                "the files of {plugin} {} differ from the release",
                release.version
            )));
        }
    }

    if !has_right_links(config, link_dir.as_deref(), &plan.wanted) {
        return Err(not_ready(
            "kong.conf refers to another generation directory",
        ));
    }
    Ok("a running agent manages this node, and everything is in place; nothing was changed".into())
}

/// Whether `link_dir` links exactly the wanted releases. It is `None` if kong.conf names none.
fn has_right_links(
    config: &NodeAgentConfig,
    link_dir: Option<&Path>,
    wanted: &WantedPlugins,
) -> bool {
    if wanted.listed.is_empty() {
        return true;
    }
    // While the agent moves its files to a new `lua_dir`, kong.conf may still name the former one.
    let mut lua_dirs = [&config.lua_dir].into_iter().chain(&config.former_lua_dir);
    link_dir.is_some_and(|link_dir| {
        lua_dirs.any(|dir| Packages::read_only(dir).links_exactly(link_dir, wanted))
    })
}

/// The obstacle for a node that the gate cannot prepare because an agent runs.
fn not_ready(why: &str) -> BootObstacle {
    let message = format!(
        "Kong is not ready to start: {why}. A running agent manages this node, so nothing was \
         changed"
    );
    let hint = "stop the agent, run this, then start Kong and the agent";
    BootObstacle::Plugin(Fault::new(Code::AGENT_RUNNING, message).hint(hint))
}
