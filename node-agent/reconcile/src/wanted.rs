//! The plugins that a node's Kong should load. [`crate::reconcile`] chooses them. The agent then
//! links their files into one directory, edits kong.conf, and proves that Kong runs them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use kctl_protocol::name::PluginName;
use kctl_protocol::nginx::NginxSetting;
use kctl_protocol::spec::ReleaseRef;

/// The part of a node's configuration that kctl manages. A name in Kong's `plugins` setting that is
/// neither in `listed` nor in `unlisted` always stays.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct WantedPlugins {
    /// Must be listed in `plugins` and proven loaded from `link_dir`.
    pub listed: BTreeMap<PluginName, ReleaseRef>,
    /// Must not be listed.
    pub unlisted: BTreeSet<PluginName>,
    /// The directory with links to the files of `listed`. Its `?.lua` and `?/init.lua` come before
    /// the user's own `lua_package_path`. With `None`, kctl adds nothing to that path.
    #[serde(rename = "generation")]
    pub link_dir: Option<PathBuf>,
}

/// The plugins that the agent has last proven Kong to run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProvenPlugins {
    pub plugins: WantedPlugins,
    /// Kong's `lua_package_path` without the link directory, and with absolute entries.
    pub users_lua_path: String,
}

/// The plugins after a change that is only rehearsed.
#[derive(Clone, Debug)]
pub struct PreviewedPlugins {
    pub plugins: WantedPlugins,
    /// A temporary directory with their files, laid out like the agent's `lua_dir`.
    pub lua_dir: PathBuf,
}

impl WantedPlugins {
    /// Lists the release, or with `None` unlists the plugin.
    pub fn change(&mut self, plugin: &PluginName, release: Option<&ReleaseRef>) {
        self.unlisted.remove(plugin);
        match release {
            Some(release) => {
                self.listed.insert(plugin.clone(), release.clone());
            }
            None => {
                self.listed.remove(plugin);
                self.unlisted.insert(plugin.clone());
            }
        }
    }

    /// The listed releases that a plugin server runs.
    pub fn go_releases(&self) -> impl Iterator<Item = (&PluginName, &ReleaseRef)> {
        self.listed
            .iter()
            .filter(|(_, release)| !release.runtime.is_lua())
    }

    /// The nginx settings that the listed plugins need in kong.conf.
    pub fn nginx(&self) -> BTreeSet<NginxSetting> {
        self.listed
            .values()
            .flat_map(ReleaseRef::applied_nginx_settings)
            .cloned()
            .collect()
    }
}
