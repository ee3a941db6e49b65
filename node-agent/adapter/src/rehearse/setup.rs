//! Gathers what every rehearsal needs from this node: its settings, the command that starts a
//! scratch Kong, and the plugins that each side loads.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use kctl_conf_editor::dialect::Dialect;
use kctl_kong::conf::inheritance::is_for_plugins;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::environment::Environment;
use kctl_kong::installation::cli::Cli;
use kctl_kong::process::ProcessTree;
use kctl_kong::scratch::rehearsal::{Confinement, GoPlugin, Rehearser, name_lua_modules};
use kctl_kong::servers::Server;
use kctl_kong_config::fit::fit_entity;
use kctl_kong_config::ordering;
use kctl_kong_config::schema::Schema;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{DUMP_FILE, Failure};
use kctl_reconcile::wanted::WantedPlugins;
use kctl_rehearsal::compare::add_documents;
use kctl_rehearsal::plan::Plan;
use kctl_rehearsal::planner::list_needed_plugins;
use serde_json::Value;

use super::proxy;
use crate::traffic::list_modules;
use crate::{Kong, entities};

/// The values of shorter variables are words such as `on`, and no secrets.
const MIN_SECRET_BYTES: usize = 6;

/// How to run Kong with the node's user and variables.
pub(super) struct KongCommand {
    cli: Cli,
    environment: Environment,
    directory: PathBuf,
}

impl Kong {
    /// Adds the proxy's settings, and the values of Kong's variables, which reports must mask.
    pub(super) fn add_node_settings(&self, plan: Plan, prepared: &KongEnv) -> Plan {
        let kong_variables = self.node.identity().likely_variables();
        let go_plugin_variables = self.node.config.server_env.values().flat_map(Clone::clone);
        let variables = kong_variables.into_iter().chain(go_plugin_variables);
        let secrets = variables
            .filter(|(name, value)| may_be_secret(name, value))
            .map(|(_, value)| value)
            .chain(plan.secrets)
            .collect();
        let plan = Plan {
            secrets,
            proxy_ports: proxy::find_ports(prepared.get("proxy_listen").unwrap_or_default()),
            body_buffer_bytes: proxy::find_body_buffer_bytes(prepared),
            ..plan
        };
        // A scratch Kong that fails to start may quote values that the node's Kong has not got yet.
        kctl_kong::secrets::learn(|masker| add_documents(masker, &plan));
        plan
    }

    /// `conf` is the text of a kong.conf that lists `plugins`.
    pub(super) async fn find_kong_command(
        &self,
        conf: &[u8],
        plugins: &WantedPlugins,
    ) -> Result<KongCommand, Failure> {
        let tree = ProcessTree::of(self.node.prefix());
        let cli = self.node.cli(tree.as_ref())?;
        let master = tree.map(|tree| tree.master);
        let environment = self
            .infer_environment(&cli, conf, &self.node.read_prepared()?, plugins, master)
            .await?;
        Ok(KongCommand {
            cli,
            environment: entities::add_licence(&self.node, environment).await,
            directory: self.node.working_dir(),
        })
    }

    pub(super) fn build_rehearser<'a>(&'a self, command: &'a KongCommand) -> Rehearser<'a> {
        Rehearser {
            launcher: self.launcher(&command.cli, &command.environment, &command.directory),
            confinement: Confinement::Sealed,
            log_level: "warn",
        }
    }

    /// The releases in Go that are in use, with their files in `lua_dir`.
    pub(super) fn list_go_plugins(
        &self,
        plugins: &WantedPlugins,
        lua_dir: &Path,
        plugins_in_use: &BTreeSet<String>,
    ) -> Vec<GoPlugin> {
        self.choose_servers(plugins)
            .into_iter()
            .filter(|server| plugins_in_use.contains(server.plugin.as_str()))
            .map(|server| {
                let in_lua_dir = Server::new(lua_dir, &server.plugin, server.digest);
                GoPlugin {
                    executable: in_lua_dir.executable(),
                    // The file in which the plugin describes itself to Kong.
                    dump: in_lua_dir.files().join(DUMP_FILE),
                    variables: self.server_variables(&server),
                    plugin: server.plugin,
                }
            })
            .collect()
    }
}

/// The document without the values for which the schemas of their plugins have no field.
pub(super) fn fit_to_schemas(mut document: Value, schemas: &BTreeMap<String, Schema>) -> Value {
    let entities = document.get_mut("plugins").and_then(Value::as_array_mut);
    for entity in entities.into_iter().flatten() {
        if let Some(schema) = entity["name"].as_str().and_then(|name| schemas.get(name)) {
            fit_entity(schema, entity);
        }
    }
    document
}

/// Whether plugins can read this environment variable, and it is long enough to be a secret.
fn may_be_secret(name: &str, value: &str) -> bool {
    is_for_plugins(name) && value.len() >= MIN_SECRET_BYTES
}

/// The plugins without which Kong would reject the plan's document.
pub(super) fn list_plugins_in_use(plan: &Plan, dialect: &Dialect) -> BTreeSet<String> {
    let routes = plan.routes.values();
    let mut plugins = BTreeSet::from_iter(routes.flat_map(|route| route.plugins.clone()));
    plugins.extend(
        list_needed_plugins(&plan.document)
            .into_iter()
            .map(String::from),
    );
    // An `ordering` may name a bundled plugin that no rehearsed route has.
    for document in [&plan.document, plan.new_document()] {
        let configs = document["plugins"].as_array().into_iter().flatten();
        let named = configs.flat_map(|config| ordering::list_plugins(&config["ordering"]));
        plugins.extend(named.filter(|name| dialect.bundles(name)).map(String::from));
    }
    plugins
}

/// The Lua modules of each rehearsed plugin, also outside its own directory. A release that kctl
/// has not linked gets an empty set.
pub(super) fn list_tested_modules<'a>(
    plugins: &WantedPlugins,
    rehearsed: impl Iterator<Item = &'a PluginName>,
) -> BTreeMap<PluginName, BTreeSet<String>> {
    let files = plugins
        .link_dir
        .as_deref()
        .map(list_modules)
        .unwrap_or_default();
    let mut tested = BTreeMap::new();
    for plugin in rehearsed {
        let own_files = files.iter().filter(|file| file.plugin == plugin.as_str());
        tested.insert(
            plugin.clone(),
            name_lua_modules(own_files.map(|file| file.path.clone())),
        );
    }
    tested
}
