//! Asks Kong which plugins it has loaded and which are in use: at `GET /`, or by other routes where
//! that fails.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use kctl_router::entities::row::texts;
use serde_json::Value;

use super::{AdminApi, bad_response};
use crate::conf::kong_env::KongEnv;
use crate::process::plugin_servers;

/// The fields of `GET /` that the agent needs.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AdminRoot {
    /// Empty if Kong does not tell it.
    pub version: String,
    /// Loaded plugins with the version that Kong read from the handler.
    pub available: BTreeMap<String, Option<String>>,
    /// The plugins that have at least one configuration. Kong calls them "enabled".
    pub enabled: BTreeSet<String>,
    /// `plugins` and `lua_package_path` as the answering worker was started with.
    pub configured_plugins: Option<Vec<String>>,
    pub lua_package_path: Option<String>,
    /// The list from the last `kong prepare`. It stands in for `configured_plugins` if `GET /` is
    /// unusable.
    pub(super) prepared_plugins: Option<Vec<String>>,
}

impl AdminRoot {
    /// Whether Kong loads `plugin` without its name in the list `plugins`, and would with a new
    /// list too. `keeps_bundled` says whether that new list has the keyword `bundled`.
    ///
    /// This holds for plugins that come with Kong, and for those that Enterprise streams or clones.
    pub fn loads_implicitly(&self, plugin: &str, keeps_bundled: bool) -> bool {
        if !self.available.contains_key(plugin) {
            return false;
        }
        let Some(list) = self.plugin_list() else {
            // Kong's list is unknown, so assume that a loaded plugin is a bundled one.
            return keeps_bundled;
        };
        let is_listed = |name: &str| list.iter().any(|listed| listed == name);
        if is_listed(plugin) {
            return false;
        }
        if is_listed("bundled") {
            // Kong may load the plugin only because of that keyword.
            return keeps_bundled;
        }
        // Nothing in the list makes Kong load it, so a new list changes nothing.
        true
    }

    /// The setting `plugins` of the running Kong, if it is known.
    fn plugin_list(&self) -> Option<&[String]> {
        self.configured_plugins
            .as_deref()
            .or(self.prepared_plugins.as_deref())
    }
}

/// Marks a node on which Kong starts a plugin server. There, `GET /` may answer 500 although
/// nothing is wrong: in Kong 3.9, the worker that runs the server cannot encode the answer.
#[derive(Clone, Debug)]
pub(super) struct RootWorkaround {
    /// This version has the fault. kctl does not even try, because Kong would log an error each
    /// time.
    always_fails: bool,
    prepared_plugins: Option<Vec<String>>,
}

impl RootWorkaround {
    pub(super) fn of(prepared: &KongEnv) -> Option<Self> {
        let servers = plugin_servers::of(prepared);
        if servers.iter().all(|server| server.start.is_none()) {
            return None;
        }
        Some(Self {
            always_fails: prepared.dialect.version.major_minor() == (3, 9),
            prepared_plugins: prepared.plugins().ok(),
        })
    }
}

impl AdminApi {
    /// Asks one worker which plugins it has loaded, and which have entities.
    ///
    /// # Errors
    /// `ADMIN_API_UNREACHABLE`, `ADMIN_API_REFUSED` (401, 403), `ADMIN_API_BROKEN` (5xx),
    /// `ADMIN_API_BAD_ANSWER`, `DATABASE_UNREACHABLE`, and those of [`Self::check_certificates`].
    pub async fn root(&self) -> Result<AdminRoot, Failure> {
        let Some(root_workaround) = &self.root_workaround else {
            return self.get_root().await;
        };
        if !root_workaround.always_fails {
            match self.get_root().await {
                Err(failure) if failure.code == Code::ADMIN_API_BROKEN => {}
                answer => return answer,
            }
        }
        self.assemble_root(root_workaround).await
    }

    /// Collects the facts of `GET /` from other endpoints.
    async fn assemble_root(&self, root_workaround: &RootWorkaround) -> Result<AdminRoot, Failure> {
        // Despite its name, this endpoint lists the loaded plugins, not those in use.
        let loaded = self.get_json("/plugins/enabled").await?;
        let available = loaded
            .get("enabled_plugins")
            .ok_or_else(|| bad_response("GET /plugins/enabled names no plugins"))?;
        let mut enabled = BTreeSet::new();
        self.for_each_entity(|_, _, row| enabled.extend(row["name"].as_str().map(str::to_owned)))
            .await?;
        let prepared_plugins = root_workaround.prepared_plugins.clone();
        Ok(AdminRoot {
            available: parse_loaded_plugins(available),
            enabled,
            prepared_plugins,
            ..AdminRoot::default()
        })
    }

    /// The priority with which Kong runs a plugin; `None` if Kong cannot tell it.
    pub async fn priority_of(&self, plugin: &str) -> Option<i32> {
        if self
            .root_workaround
            .as_ref()
            .is_some_and(|workaround| workaround.always_fails)
        {
            return None;
        }
        let root = self.get_json("/").await.ok()?;
        root["plugins"]["available_on_server"][plugin]["priority"]
            .as_i64()?
            .try_into()
            .ok()
    }

    async fn get_root(&self) -> Result<AdminRoot, Failure> {
        let value = self.get_json("/").await?;
        if !value.is_object() {
            return Err(bad_response("GET / is not an object"));
        }
        let plugins = value["plugins"]
            .as_object()
            .ok_or_else(|| bad_response("GET / names no plugins"))?;
        let available = plugins
            .get("available_on_server")
            .ok_or_else(|| bad_response("GET / names no loaded plugins"))?;
        Ok(AdminRoot {
            version: value["version"].as_str().unwrap_or_default().to_owned(),
            available: parse_loaded_plugins(available),
            enabled: strings(&value["plugins"]["enabled_in_cluster"]),
            configured_plugins: value.get("configuration").map(parse_plugins_setting),
            lua_package_path: value["configuration"]["lua_package_path"]
                .as_str()
                .map(str::to_owned),
            prepared_plugins: None,
        })
    }
}

/// Before Kong 0.14, the user's list is `custom_plugins`, and `plugins` is an object, which adds
/// no names here.
fn parse_plugins_setting(settings: &Value) -> Vec<String> {
    let mut names: Vec<String> = strings(&settings["plugins"]);
    names.extend(strings::<Vec<_>>(&settings["custom_plugins"]));
    names
}

/// Parses the loaded plugins. Since Kong 3.0 they map a name to `{version, priority}`, and since
/// 0.9 to `true`. Before, they are a list of names.
fn parse_loaded_plugins(value: &Value) -> BTreeMap<String, Option<String>> {
    let Some(object) = value.as_object() else {
        let names = texts(value).into_iter();
        return names.map(|name| (name.to_owned(), None)).collect();
    };
    let version = |details: &Value| details["version"].as_str().map(str::to_owned);
    object
        .iter()
        .map(|(name, details)| (name.clone(), version(details)))
        .collect()
}

/// An array of strings; Lua's empty table is an empty object in JSON.
fn strings<C: FromIterator<String>>(list: &Value) -> C {
    texts(list).into_iter().map(str::to_owned).collect()
}
