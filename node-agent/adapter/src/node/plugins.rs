//! Which plugins Kong runs, and where it finds their files.

use kctl_kong::conf::kong_env::{self, KongEnv};
use kctl_kong::entities::schemas::SchemaStore;
use kctl_kong::installation::resolve;
use kctl_kong::process::ProcessTree;
use kctl_reconcile::wanted::WantedPlugins;

use super::KongNode;

impl KongNode {
    /// The plugins of the last proof. Empty unless it covers Kong's present workers.
    pub fn running_plugins(&self) -> WantedPlugins {
        let state = self.state_file.snapshot();
        let proof = ProcessTree::of(self.prefix()).and_then(|tree| state.proof_of(&tree));
        proof.map(|proof| proof.wanted.clone()).unwrap_or_default()
    }

    pub fn schemas(&self) -> SchemaStore {
        SchemaStore::new(&self.config.state_dir, self.dialect().version.to_string())
    }

    /// The whole Lua path of the running Kong, with Lua's default entries.
    pub fn running_lua_path(&self, prepared: &KongEnv) -> String {
        let rendered = kong_env::rendered_lua_path(self.prefix());
        let configured = rendered.as_deref().unwrap_or(prepared.lua_path());
        prepared.dialect.expand_lua_path(configured)
    }

    /// That path without kctl's entries, and with no relative one.
    pub fn users_lua_path(&self, prepared: &KongEnv) -> String {
        let lua_path = self.running_lua_path(prepared);
        resolve::absolute(
            &self.managed_path.strip_from(&lua_path),
            &self.working_dir(),
        )
    }
}
