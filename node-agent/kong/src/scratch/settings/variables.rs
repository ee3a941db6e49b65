//! Collects and filters the environment variables of the node's Kong for a scratch Kong, the
//! temporary Kong that tests a change.

use std::collections::BTreeSet;

use crate::conf::inheritance::{is_for_plugins, key_of};
use crate::environment::Environment;
use crate::installation::resolve;
use crate::process::supervised;
use crate::scratch::launcher::Launcher;

/// Collects the variables of the node's Kong. Relative Lua paths, also those of the kong.conf text
/// `conf`, become absolute, because a scratch Kong runs in another directory.
pub fn collect(launcher: &Launcher<'_>, conf: &[u8]) -> Environment {
    let mut variables = launcher.cli.variables.clone();
    // These come from Kong's master process. They include its `KONG_*` variables only if
    // `kctl node-agent run` supervises Kong. Plugins may read some, so add those otherwise.
    if !supervised::is_supervised() {
        let guessed_kong_environment = launcher.cli.identity.likely_variables();
        variables.extend(keep_for_plugins(guessed_kong_environment));
    }
    // The node's settings that are not in kong.conf.
    variables.extend(launcher.environment.clone());
    let grammar = launcher.dialect.grammar;
    resolve::with_absolute_lua_path(&variables, conf, grammar, launcher.working_dir)
}

/// Drops Kong's settings, and the variables of its processes, such as `NGINX`. Keeps the licence.
pub fn keep_for_plugins(mut variables: Environment) -> Environment {
    variables.retain(|name, _| is_for_plugins(name));
    variables
}

/// The names of the variables `on_node` that are settings of Kong, and that the scratch Kong's
/// `inherited` variables lack or have with other values.
pub fn list_withheld(on_node: Environment, inherited: &Environment) -> BTreeSet<String> {
    on_node
        .into_iter()
        .filter(|(name, value)| is_setting(name) && inherited.get(name) != Some(value))
        .map(|(name, _)| name)
        .collect()
}

/// Whether this is a `KONG_*` variable that is not passed on to plugins. That is guessed from the
/// name, so it includes some that only look like a setting, such as `KONG_ADMIN_TOKEN`.
fn is_setting(name: &str) -> bool {
    key_of(name).is_some() && !is_for_plugins(name)
}
