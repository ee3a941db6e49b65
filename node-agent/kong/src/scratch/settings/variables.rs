//! Finds the environment variables of the node's Kong, from which a scratch Kong inherits.

use crate::conf::inheritance::{self, ScratchConfig};
use crate::environment::Environment;
use crate::identity::{Identity, Source};
use crate::installation::resolve;
use crate::process::supervised;
use crate::scratch::launcher::Launcher;

/// Collects the variables of the node's Kong. Makes the Lua paths absolute, so that they do not
/// depend on the directory in which the scratch Kong runs.
pub fn collect_variables(launcher: &Launcher<'_>, conf: &[u8]) -> Environment {
    // 1. The variables of every command, which come from Kong's master process.
    let mut variables = launcher.cli.variables.clone();
    // 2. The best guess at the variables that plugins read, in case the master's are unreadable.
    //    If the agent has started Kong, the first source has them all.
    let agent_started_kong = supervised::is_supervised();
    if !agent_started_kong {
        let mut for_plugins = launcher.cli.identity.likely_variables();
        for_plugins.retain(|name, _| inheritance::is_for_plugins(name));
        variables.extend(for_plugins);
    }
    // 3. The node's settings that are not in kong.conf, as `KONG_*` variables. They win, because
    //    they are the settings to test.
    variables.extend(launcher.environment.clone());
    resolve::with_absolute_lua_path(
        &variables,
        conf,
        launcher.dialect.grammar,
        launcher.working_dir,
    )
}

/// Whether the agent's variables stand in for those of Kong. `identity` is what the agent knows of
/// the user and the variables of Kong's master process.
pub fn uses_agents_environment(identity: &Identity) -> bool {
    let was_read_from_master = identity.source == Source::Master;
    let agent_started_kong = supervised::is_supervised();
    if was_read_from_master || agent_started_kong {
        // Kong's real variables are known.
        return false;
    }
    // The agent's variables fill the gaps, except that root hides its own from another user's Kong.
    let hides_own_variables = identity.rights.drops_root();
    !hides_own_variables
}

/// The node's `KONG_*` variables that `inherited` lacks or replaces. `collected` comes from
/// [`collect_variables`].
pub fn list_dropped_variables(
    launcher: &Launcher<'_>,
    collected: Environment,
    inherited: &ScratchConfig,
) -> Environment {
    // These look like settings, as `KONG_ADMIN_TOKEN` does, and so were never collected.
    let mut variables = launcher.cli.identity.likely_variables();
    variables.retain(|name, _| !inheritance::is_for_plugins(name));
    variables.extend(collected);
    variables.retain(|name, value| {
        inheritance::key_of(name).is_some() && inherited.environment.get(name) != Some(&*value)
    });
    variables
}
