//! Lets a release and the declarative file change in one reload, and go back in one.
//!
//! A *rewrite* is a configuration that the file's owner has edited, and that Kong has not loaded. The
//! new release gets its values, so checks must use them in place of Kong's. If the running release
//! rejects a rewrite, it cannot return with that file. So the agent saves a *way back*: the values
//! that it then puts into the file again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use kctl_host::durable;
use kctl_kong::admin_api::AdminApi;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::entities::declarative_plugins::invalid;
use kctl_kong_config::declarative::{self, Entities, Rewrite, find_rewrites, revert_rewrites};
use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Failure;
use kctl_reconcile::wanted::WantedPlugins;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::file_drift::has_loaded;
use super::listings::time_to_load;
use crate::Kong;

pub(crate) type Rewrites = BTreeMap<PluginName, Vec<Rewrite>>;

#[derive(Serialize, Deserialize)]
struct WayBack {
    plugin: PluginName,
    /// The release that rejects the rewrites.
    digest: Digest,
    rewrites: Vec<Rewrite>,
}

impl WayBack {
    fn leads_to(&self, wanted: &WantedPlugins) -> bool {
        wanted
            .listed
            .get(&self.plugin)
            .is_some_and(|release| release.digest == self.digest)
    }
}

impl Kong {
    /// The `config` that the reload to `wanted` gives each rewritten entity, by its id in Kong.
    pub(crate) async fn find_coming_configs(
        &self,
        prepared: &KongEnv,
        wanted: &WantedPlugins,
    ) -> BTreeMap<String, Value> {
        // Without a comparison, callers use Kong's values. The reload's own checks report why.
        let rewrites = self
            .read_rewrites(prepared, wanted)
            .await
            .unwrap_or_default();
        rewrites
            .into_values()
            .flatten()
            .filter_map(|rewrite| Some((rewrite.loaded?.id, rewrite.config)))
            .collect()
    }

    /// The rewrites that the running releases reject. Any other difference may come from
    /// `POST /config`, and a reload must not overwrite it.
    pub(crate) async fn find_rejected_rewrites(
        &self,
        prepared: &KongEnv,
        wanted: &WantedPlugins,
        api: &AdminApi,
    ) -> Result<Rewrites, Failure> {
        let mut rejected = Rewrites::new();
        for (plugin, rewrites) in self.read_rewrites(prepared, wanted).await? {
            let mut rewrites = select_rejected(api, &plugin, rewrites).await?;
            if !rewrites.is_empty() {
                use_exact_values(api, &plugin, &mut rewrites).await?;
                rejected.insert(plugin, rewrites);
            }
        }
        Ok(rejected)
    }

    /// Compares Kong with the text that it would load, for the plugins that get another release.
    async fn read_rewrites(
        &self,
        prepared: &KongEnv,
        wanted: &WantedPlugins,
    ) -> Result<Rewrites, Failure> {
        let mut rewrites = Rewrites::new();
        let Some(((text, place), api)) = self
            .read_declared_text(prepared)?
            .zip(self.node.admin_api(prepared))
        else {
            return Ok(rewrites);
        };
        let text = self.revert_for(wanted, &text).unwrap_or(text);
        let mut plugins = self.list_changing_plugins(wanted);
        plugins.retain(|plugin| text.contains(plugin.as_str()));
        if plugins.is_empty() || has_loaded(&api, &text).await? {
            return Ok(rewrites);
        }

        let api = api.with_extra_time(time_to_load(text.len() as u64));
        let file = declarative::read(&text).map_err(|reason| invalid(&place, reason))?;
        let running = api.export_config().await?;
        let file = Entities::new(&file);
        let running = Entities::new(&running);
        let schemas = api.schemas_of(&running).await?;
        for plugin in plugins {
            let found = find_rewrites(plugin.as_str(), &file, &running, &schemas);
            rewrites.insert(plugin, found);
        }
        Ok(rewrites)
    }

    fn list_changing_plugins(&self, wanted: &WantedPlugins) -> BTreeSet<PluginName> {
        let running = self.node.running_plugins();
        let mut changing = BTreeSet::new();
        for (plugin, release) in &wanted.listed {
            if running
                .listed
                .get(plugin)
                .is_none_or(|former| former.digest != release.digest)
            {
                changing.insert(plugin.clone());
            }
        }
        changing
    }

    /// Saves how each release of `before` gets its configurations back. Replaces the plugin's older
    /// ways back, unless the change to `wanted` is about to take one.
    pub(crate) fn save_ways_back(
        &self,
        rejected: &Rewrites,
        before: &WantedPlugins,
        wanted: &WantedPlugins,
    ) -> Result<(), Failure> {
        for (plugin, rewrites) in rejected {
            let Some(former) = before.listed.get(plugin) else {
                continue;
            };
            let way_back = WayBack {
                plugin: plugin.clone(),
                digest: former.digest,
                rewrites: rewrites.clone(),
            };
            // A repair stays on its release.
            if way_back.leads_to(wanted) {
                continue;
            }
            let mut ways = self.read_ways_back();
            ways.retain(|way| way.plugin != *plugin || way.leads_to(wanted));
            ways.push(way_back);
            self.write_ways_back(&ways)?;
        }
        Ok(())
    }

    pub(crate) fn has_way_back_to(&self, wanted: &WantedPlugins) -> bool {
        self.read_ways_back().iter().any(|way| way.leads_to(wanted))
    }

    /// The text without the rewrites that a returning release of `wanted` rejects. `None` if it has
    /// none, or cannot be edited; Kong then accepts or rejects the file.
    pub(crate) fn revert_for(&self, wanted: &WantedPlugins, text: &str) -> Option<String> {
        let ways = self.read_ways_back().into_iter();
        let rewrites: Vec<Rewrite> = ways
            .filter(|way| way.leads_to(wanted))
            .flat_map(|way| way.rewrites)
            .collect();
        if rewrites.is_empty() {
            return None;
        }
        revert_rewrites(text, &rewrites)
            .ok()
            .filter(|reverted| reverted != text)
    }

    /// Call it once the files name `wanted`. The owner may make the same edits again, which must stay.
    pub(crate) fn forget_ways_back_to(&self, wanted: &WantedPlugins) -> Result<(), Failure> {
        let mut ways = self.read_ways_back();
        let count = ways.len();
        ways.retain(|way| wanted.listed.contains_key(&way.plugin) && !way.leads_to(wanted));
        if ways.len() == count {
            return Ok(());
        }
        self.write_ways_back(&ways)
    }

    fn ways_back_path(&self) -> PathBuf {
        self.node.config.state_dir.join("rewrites.json")
    }

    fn read_ways_back(&self) -> Vec<WayBack> {
        durable::read_json(&self.ways_back_path()).unwrap_or_default()
    }

    fn write_ways_back(&self, ways: &[WayBack]) -> Result<(), Failure> {
        durable::write_json("declarative", &self.ways_back_path(), &ways)
    }
}

/// Tells before a change of release that its way back will edit the owner's file.
pub(crate) fn warn_of_way_back(rejected: &Rewrites) -> Option<Failure> {
    if rejected.is_empty() {
        return None;
    }
    let plugins: Vec<_> = rejected.keys().map(PluginName::as_str).collect();
    let message = format!(
        "the former release of {} rejects the new values in the declarative file, so a rollback or \
         an undo would revert them there, and keep your text with the ending .rolled-back",
        join_names(&plugins)
    );
    Some(Failure::new(Code::DECLARATIVE_CONFIG_REVERTED, message))
}

async fn select_rejected(
    api: &AdminApi,
    plugin: &PluginName,
    rewrites: Vec<Rewrite>,
) -> Result<Vec<Rewrite>, Failure> {
    let mut rejected = Vec::new();
    for rewrite in rewrites {
        let mut body = json!({"name": plugin.as_str()});
        // Kong rejects even an empty `config` if the schema declares none.
        if rewrite.config.is_object() {
            body["config"] = rewrite.config.clone();
        }
        let errors = api.validate(&body).await?;
        // Kong rejects the name of a plugin that it does not run yet.
        if errors.contains_key("name") {
            break;
        }
        if !errors.is_empty() {
            rejected.push(rewrite);
        }
    }
    Ok(rejected)
}

/// Takes the loaded values from the list of plugins. Kong's export leaves some quotes out, and may
/// have a secret in place of its reference.
async fn use_exact_values(
    api: &AdminApi,
    plugin: &PluginName,
    rewrites: &mut [Rewrite],
) -> Result<(), Failure> {
    let entities = api.entities(plugin).await?;
    let bodies = BTreeMap::from_iter(entities.into_iter().map(|entity| (entity.id, entity.body)));
    for loaded in rewrites.iter_mut().flat_map(|rewrite| &mut rewrite.loaded) {
        if let Some(body) = bodies.get(&loaded.id)
            && let Ok(body) = serde_json::from_str::<Value>(body)
        {
            loaded.config = body["config"].clone();
        }
    }
    Ok(())
}
