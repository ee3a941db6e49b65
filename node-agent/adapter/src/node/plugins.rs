//! Which plugins Kong runs, their schemas, and where it finds their files.
//!
//! The plugins come from the proof: the agent's record of the releases that it has verified a set
//! of workers to run. `prepared` has the settings that `kong prepare` wrote into Kong's prefix.

use kctl_kong::conf::kong_env::{self, KongEnv};
use kctl_kong::entities::schemas::SchemaStore;
use kctl_kong::installation::resolve;
use kctl_kong::process::ProcessTree;
use kctl_kong_config::schema::Schema;
use kctl_protocol::name::PluginName;
use kctl_reconcile::wanted::WantedPlugins;

use super::KongNode;
use crate::health::unless_unresponsive;

impl KongNode {
    /// The plugins of the last proof. Empty unless it covers Kong's present workers.
    pub fn running_plugins(&self) -> WantedPlugins {
        let state = self.state_file.snapshot();
        let proof = ProcessTree::of(self.prefix()).and_then(|tree| state.proof_of(&tree));
        proof.map(|proof| proof.wanted.clone()).unwrap_or_default()
    }

    /// The plugins of the last proof, even if Kong is down or has other workers now.
    pub fn last_proven_plugins(&self) -> WantedPlugins {
        let proof = self.state_file.snapshot().proof;
        proof.map(|proof| proof.wanted).unwrap_or_default()
    }

    /// The saved schema of the release that `plugin` has in `plugins`.
    pub fn schema_of(&self, plugin: &PluginName, plugins: &WantedPlugins) -> Option<Schema> {
        self.schemas().get(&plugins.listed.get(plugin)?.digest)
    }

    /// Asks the running Kong for the schemas of its releases, and saves them. Ignores failures.
    pub async fn learn_running_schemas(&self) {
        if let Ok(prepared) = self.read_prepared()
            && let Some(api) = self.admin_api(&prepared)
        {
            let plugins = self.running_plugins();
            unless_unresponsive(self, &prepared, self.schemas().learn(&api, &plugins)).await;
        }
    }

    pub fn schemas(&self) -> SchemaStore {
        SchemaStore::new(&self.config.state_dir, self.dialect().version.to_string())
    }

    /// The whole Lua path of the running Kong, with Lua's default entries.
    pub fn running_lua_path(&self, prepared: &KongEnv) -> String {
        let in_nginx_conf = kong_env::rendered_lua_path(self.prefix());
        let configured = in_nginx_conf.as_deref().unwrap_or(prepared.lua_path());
        prepared.dialect.expand_lua_path(configured)
    }

    /// The running Kong's Lua path without kctl's entries. Relative entries are made absolute.
    pub fn users_lua_path(&self, prepared: &KongEnv) -> String {
        let lua_path = self.running_lua_path(prepared);
        resolve::absolute(
            &self.managed_path.strip_from(&lua_path),
            &self.working_dir(),
        )
    }
}
