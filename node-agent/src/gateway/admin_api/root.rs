//! Asks Kong which plugins it has loaded and which are in use: at `GET /`, or by other routes where that fails.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;
use serde_json::Value;

use super::{AdminApi, bad};
use crate::gateway::conf::kong_env::KongEnv;
use crate::gateway::process::plugin_servers;

/// The fields of `GET /` that the agent needs.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Root {
    /// Empty if Kong does not tell it.
    pub version: String,
    /// Loaded plugins with the version that Kong read from the handler.
    pub available: BTreeMap<String, Option<String>>,
    /// Names that any entity of the datastore uses.
    pub enabled: BTreeSet<String>,
    /// `plugins` and `lua_package_path` as the answering worker was started with.
    pub configured_plugins: Option<Vec<String>>,
    pub lua_package_path: Option<String>,
    /// The prepared list, where Kong does not tell `configured_plugins`.
    pub(super) prepared_plugins: Option<Vec<String>>,
}

impl Root {
    /// Whether this Kong has loaded the plugin although its list does not name it, and keeps it with a new list that
    /// has `bundled` or not. This holds for plugins that come with Kong, and for those that Enterprise streams or
    /// clones.
    pub fn has_untold(&self, plugin: &str, bundled: bool) -> bool {
        let Some(list) = self
            .configured_plugins
            .as_ref()
            .or(self.prepared_plugins.as_ref())
        else {
            return bundled && self.available.contains_key(plugin);
        };
        let told = |name: &str| list.iter().any(|told| told == name);
        self.available.contains_key(plugin) && !told(plugin) && (bundled || !told("bundled"))
    }
}

/// Stands for a node whose `GET /` may answer 500 although nothing is wrong. In Kong 3.9, the worker that runs a plugin server
/// cannot encode that answer.
#[derive(Clone, Debug)]
pub(super) struct Detour {
    /// This version has the fault. kctl does not even try, because Kong would log an error each time.
    is_certain: bool,
    prepared_plugins: Option<Vec<String>>,
}

impl Detour {
    pub(super) fn of(prepared: &KongEnv) -> Option<Self> {
        plugin_servers::of(prepared)
            .iter()
            .any(|server| server.start.is_some())
            .then(|| Self {
                is_certain: prepared.dialect.version.line() == (3, 9),
                prepared_plugins: prepared.plugins().ok(),
            })
    }
}

impl AdminApi {
    /// # Errors
    /// `ADMIN_API_UNREACHABLE`, `ADMIN_API_REFUSED` (401, 403), `ADMIN_API_BROKEN` (5xx), `ADMIN_API_BAD_ANSWER`,
    /// `DATABASE_UNREACHABLE`, and those of [`Self::check_certificates`].
    pub async fn root(&self) -> Result<Root, Failure> {
        let Some(detour) = &self.detour else {
            return self.get_root().await;
        };
        if !detour.is_certain {
            match self.get_root().await {
                Err(failure) if failure.code == Code::ADMIN_API_BROKEN => {}
                answer => return answer,
            }
        }

        let loaded = self.json("/plugins/enabled").await?;
        let available = loaded
            .get("enabled_plugins")
            .ok_or_else(|| bad("GET /plugins/enabled names no plugins"))?;
        let mut enabled = BTreeSet::new();
        self.each_entity(|_, _, row| enabled.extend(row["name"].as_str().map(str::to_owned)))
            .await?;
        let prepared_plugins = detour.prepared_plugins.clone();
        Ok(Root {
            available: versions(available),
            enabled,
            prepared_plugins,
            ..Root::default()
        })
    }

    async fn get_root(&self) -> Result<Root, Failure> {
        let value = self.json("/").await?;
        let object = value
            .as_object()
            .ok_or_else(|| bad("GET / is not an object"))?;
        let plugins = object
            .get("plugins")
            .and_then(Value::as_object)
            .ok_or_else(|| bad("GET / names no plugins"))?;
        let available = plugins
            .get("available_on_server")
            .ok_or_else(|| bad("GET / names no loaded plugins"))?;
        Ok(Root {
            version: value["version"].as_str().unwrap_or_default().to_owned(),
            available: versions(available),
            enabled: strings(plugins.get("enabled_in_cluster"))
                .into_iter()
                .collect(),
            configured_plugins: object.get("configuration").map(|c| {
                // Before 0.14 `plugins` is everything that is loaded, as an object, and what was added has its own
                // list.
                let lists = ["plugins", "custom_plugins"].map(|key| strings(c.get(key)));
                lists.concat()
            }),
            lua_package_path: value["configuration"]["lua_package_path"]
                .as_str()
                .map(str::to_owned),
            prepared_plugins: None,
        })
    }
}

/// Since Kong 3.0 name → `{version, priority}`, since 0.9 name → `true`, before it a list of names.
fn versions(value: &Value) -> BTreeMap<String, Option<String>> {
    let Some(object) = value.as_object() else {
        return strings(Some(value))
            .into_iter()
            .map(|name| (name, None))
            .collect();
    };
    let version = |v: &Value| v.get("version").and_then(Value::as_str).map(str::to_owned);
    object
        .iter()
        .map(|(name, v)| (name.clone(), version(v)))
        .collect()
}

/// An array of strings; Lua's empty table is an empty object in JSON.
fn strings(value: Option<&Value>) -> Vec<String> {
    let array = value
        .and_then(Value::as_array)
        .map(Vec::as_slice)
        .unwrap_or_default();
    array
        .iter()
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect()
}
