//! Gathers what every rehearsal needs from this node: its settings, and the plugins that each of
//! the two temporary Kongs loads. One runs the gateway before the change, the other after it. The
//! plan has a declarative configuration for each: `document` and `document_of_new_side`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use kctl_conf_editor::dialect::Dialect;
use kctl_kong::conf::inheritance::is_for_plugins;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::scratch::rehearsal::{GoPlugin, name_lua_modules};
use kctl_kong::servers::ReleaseServer;
use kctl_kong_config::ordering;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::DUMP_FILE;
use kctl_reconcile::wanted::WantedPlugins;
use kctl_rehearsal::compare::add_documents;
use kctl_rehearsal::plan::RehearsalPlan;
use kctl_rehearsal::planner::list_needed_plugins;

use super::proxy;
use crate::node::KongNode;
use crate::servers::choose_servers;
use crate::servers::identity::server_variables;
use crate::traffic::list_modules;

/// The values of shorter variables are words such as `on`, and no secrets.
const MIN_SECRET_BYTES: usize = 6;

/// Adds the proxy's settings, and the values of Kong's variables, which reports must mask.
/// `prepared` has the settings that Kong's next reload loads.
pub(super) fn add_node_settings(
    node: &KongNode,
    plan: RehearsalPlan,
    prepared: &KongEnv,
) -> RehearsalPlan {
    let kong_variables = node.identity().likely_variables();
    let go_plugin_variables = node.config.server_env.values().flat_map(Clone::clone);
    let variables = kong_variables.into_iter().chain(go_plugin_variables);
    let secrets = variables
        .filter(|(name, value)| may_be_secret(name, value))
        .map(|(_, value)| value)
        .chain(plan.secrets)
        .collect();
    let plan = RehearsalPlan {
        secrets,
        known_secrets: kctl_kong::secrets::list_secrets(),
        proxy_ports: proxy::find_ports(prepared.get("proxy_listen").unwrap_or_default()),
        body_buffer_bytes: proxy::find_body_buffer_bytes(prepared),
        ..plan
    };
    // A temporary Kong that fails to start may quote the plan's new configurations. So add their
    // values to those that the agent masks in all its messages.
    kctl_kong::secrets::learn(|masker| add_documents(masker, &plan));
    plan
}

/// Describes the plugins written in Go that a temporary Kong must run: those of `plugins` that
/// are among `plugins_in_use` (see [`list_plugins_in_use`]). Their files are in `lua_dir`.
pub(super) fn list_go_plugins(
    node: &KongNode,
    plugins: &WantedPlugins,
    lua_dir: &Path,
    plugins_in_use: &BTreeSet<String>,
) -> Vec<GoPlugin> {
    choose_servers(node, plugins)
        .into_iter()
        .filter(|server| plugins_in_use.contains(server.plugin.as_str()))
        .map(|server| {
            let in_lua_dir = ReleaseServer::new(lua_dir, &server.plugin, server.digest);
            GoPlugin {
                executable: in_lua_dir.executable(),
                // The file in which the plugin describes itself to Kong.
                dump: in_lua_dir.files().join(DUMP_FILE),
                variables: server_variables(node, &server),
                plugin: server.plugin,
            }
        })
        .collect()
}

/// Whether plugins can read this environment variable, and it is long enough to be a secret.
fn may_be_secret(name: &str, value: &str) -> bool {
    is_for_plugins(name) && value.len() >= MIN_SECRET_BYTES
}

/// The plugins without which Kong would reject the plan's declarative configurations.
pub(super) fn list_plugins_in_use(plan: &RehearsalPlan, dialect: &Dialect) -> BTreeSet<String> {
    let routes = plan.routes.values();
    let mut plugins = BTreeSet::from_iter(routes.flat_map(|route| route.plugins.clone()));
    let needed = list_needed_plugins(&plan.document);
    plugins.extend(needed.into_iter().map(String::from));
    // An `ordering` may name a bundled plugin that no rehearsed route has.
    for document in [&plan.document, plan.document_of_new_side()] {
        let configs = document["plugins"].as_array().into_iter().flatten();
        let named = configs.flat_map(|config| ordering::list_plugins(&config["ordering"]));
        plugins.extend(named.filter(|name| dialect.bundles(name)).map(String::from));
    }
    plugins
}

/// The Lua modules of each rehearsed plugin, also outside its own directory. They are read from
/// `link_dir`, which has links to the releases' files. A plugin without links gets an empty set.
pub(super) fn list_tested_modules<'a>(
    plugins: &WantedPlugins,
    rehearsed: impl Iterator<Item = &'a PluginName>,
) -> BTreeMap<PluginName, BTreeSet<String>> {
    let link_dir = plugins.link_dir.as_deref();
    let files = link_dir.map(list_modules).unwrap_or_default();
    let mut tested = BTreeMap::new();
    for plugin in rehearsed {
        let own_files = files.iter().filter(|file| file.plugin == plugin.as_str());
        let modules = name_lua_modules(own_files.map(|file| file.path.clone()));
        tested.insert(plugin.clone(), modules);
    }
    tested
}
