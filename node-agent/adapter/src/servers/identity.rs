//! Finds the user and the variables for a plugin server that kctl starts.
//!
//! They are the same as if Kong's workers started it. While Kong is down, they follow from the
//! settings of its next start.
//!
//! Kong's `identity()` has the user and variables of its master. Its `source` says whether they
//! were read from a running master, inferred, or only guessed.

use kctl_kong::conf::inheritance::belongs_to_process;
use kctl_kong::conf::nginx_conf::includes;
use kctl_kong::environment::{Variables, variable};
use kctl_kong::identity::IdentitySource;
use kctl_kong::process::{ProcessTree, start_environment};
use kctl_kong::servers::{ReleaseServer, User};
use kctl_protocol::name::PluginName;

use crate::node::KongNode;

/// A setting of the running Kong, or of its next start.
pub(super) fn setting(node: &KongNode, key: &str) -> Option<String> {
    if ProcessTree::of(node.prefix()).is_none()
        && let Some(value) = next_start_setting(node, key)
    {
        return Some(value);
    }
    node.read_prepared().ok()?.get(key).map(str::to_owned)
}

/// The setting for Kong's next start: from a `KONG_…` variable, or else from kong.conf.
fn next_start_setting(node: &KongNode, key: &str) -> Option<String> {
    let variable = start_environment::of_next_start(node.prefix()).remove(&variable(key));
    variable
        .or_else(|| node.read_conf().ok()?.conf.get(key))
        .filter(|value| !value.is_empty())
}

/// The user that `server` should run as: normally that of the workers. A running server keeps
/// its user while the workers can reach its socket, because a restart harms requests.
pub(super) fn server_user(
    node: &KongNode,
    server: &ReleaseServer,
    tree: Option<&ProcessTree>,
) -> User {
    let Some(workers) = tree.and_then(workers_user) else {
        return next_workers_user(node, server.user());
    };
    match server.user() {
        Some(current) if workers.can_reach(&current) && server.is_running() => current,
        _ => workers,
    }
}

/// Predicts the user of the workers while none runs. `former` is the server's previous user.
fn next_workers_user(node: &KongNode, former: Option<User>) -> User {
    let identity = node.identity();
    let configured_user = next_start_setting(node, "nginx_main_user")
        .or_else(|| next_start_setting(node, "nginx_user"));
    // Only a master that runs as root gives its workers another user.
    let is_master_root = identity.rights.user == 0;
    // Without a setting, a custom nginx template may name the user.
    let template_may_name_user = is_master_root && configured_user.is_none();
    let is_master_unknown = identity.source == IdentitySource::Guess;
    match former {
        // In doubt, the former user is the best guess.
        Some(user) if is_master_unknown || template_may_name_user => user,
        _ => identity.worker_rights(configured_user.as_deref()).into(),
    }
}

/// The variables that nginx's `env` directives name, and those of the agent's configuration.
pub(crate) fn server_variables(node: &KongNode, server: &ReleaseServer) -> Variables {
    let identity = node.identity();
    // If the master's variables are only inferred, the server's previous ones fill the gaps.
    let mut master_variables = if identity.source == IdentitySource::Master {
        Variables::new()
    } else {
        server.variables()
    };
    master_variables.extend(identity.likely_variables());
    pick_server_variables(node, &server.plugin, &master_variables)
}

/// The `env` and `include` directives that Kong will render from its settings. They are needed
/// before Kong's first start, when the prefix has no nginx.conf yet. An included file may have
/// further `env` directives.
fn render_main_directives(node: &KongNode) -> String {
    let mut text = String::new();
    for directive in ["env", "include"] {
        if let Some(value) = setting(node, &format!("nginx_main_{directive}")) {
            text += &format!("{directive} {value};");
        }
    }
    text
}

/// As [`server_variables`], for a master with the given variables.
pub(super) fn pick_server_variables(
    node: &KongNode,
    plugin: &PluginName,
    master_variables: &Variables,
) -> Variables {
    let main_directives = render_main_directives(node);
    let env_directives = includes::read_with(node.prefix(), &main_directives)
        .into_iter()
        .filter(|directive| directive.name == "env" && directive.context.is_empty());

    // nginx always passes TZ.
    let mut variables = Variables::from_iter(resolve_env("TZ", master_variables));
    for directive in env_directives {
        variables.extend(resolve_env(directive.first(), master_variables));
    }
    // Drop the variables that are meant only for Kong's own processes or for kctl. Keep `PATH`,
    // so that `env PATH` can replace the default that every server gets.
    variables.retain(|name, _| !belongs_to_process(name) || name == "PATH");
    // The user has set these for this very plugin, so they override those from nginx.
    if let Some(configured) = node.config.server_env.get(plugin) {
        variables.extend(configured.clone());
    }
    variables
}

/// The name and the value for the argument of an `env` directive. `env NAME=VALUE;` sets a
/// variable, and `env NAME;` passes on the master's, if it has one.
fn resolve_env(argument: &str, master_variables: &Variables) -> Option<(String, String)> {
    match argument.split_once('=') {
        Some((name, value)) => Some((name.to_owned(), value.to_owned())),
        None => Some((argument.to_owned(), master_variables.get(argument)?.clone())),
    }
}

pub(super) fn workers_user(tree: &ProcessTree) -> Option<User> {
    tree.workers_rights().map(User::from)
}
