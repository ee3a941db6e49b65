//! Keeps the rocks of an installed plugin on the servers that they came from, whichever command
//! replaces the plugin.
//!
//! Another server may have an unrelated rock of the same name. A release records an origin, which
//! is a rock's name and server, for the plugin itself and for each of its libraries.

use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{PluginView, RockOrigin};
use kctl_rocks::Requirement;

use crate::{PluginChoice, Servers};

/// Finds a plugin by its own name, else by the name of its rock.
pub fn find_installed<'a>(plugins: &'a [PluginView], name: &str) -> Option<&'a PluginView> {
    let rock = Requirement::any(name);
    let by_rock = || {
        plugins.iter().find(|plugin| {
            plugin
                .origin
                .iter()
                .any(|origin| rock.matches_name(&origin.rock))
        })
    };
    plugins
        .iter()
        .find(|plugin| plugin.name == name)
        .or_else(by_rock)
}

/// What is known about the servers of earlier installs.
#[derive(Debug, Default)]
pub(super) struct Origins {
    /// The plugins of the group.
    pub installed: Vec<PluginView>,
    /// The plugin that the command replaces, if it says so.
    replaced_plugin: Option<String>,
    /// Origins that the cluster has not recorded. For example, an upgrade searches the servers for
    /// the rock of an installed plugin, and notes here which server had it.
    pub unrecorded: Vec<RockOrigin>,
}

/// How closely an installed plugin is related to a rock, the closest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Relevance {
    /// The command replaces this plugin.
    Replaced,
    /// The rock is named after it, as `kong-plugin-x` is after `x`.
    Namesake,
    Other,
}

impl Origins {
    /// Sets the plugin to replace. [`Self::pin_rock`] prefers the origin of that plugin.
    pub fn set_replaced_plugin(&mut self, choice: &PluginChoice) {
        // With `--as`, the plugin is installed under that name.
        self.replaced_plugin = choice.instance.clone().or(choice.name.clone());
    }

    /// If the `wanted` rock is installed already, makes `servers` fetch it from its origin.
    pub fn pin_rock(&self, wanted: &Requirement, servers: &mut Servers) -> Result<(), Fault> {
        // --rocks-server is how a user moves a rock to another server.
        if servers.is_from_command_line() {
            servers.ignore_origin(&wanted.name);
            return Ok(());
        }

        let plugins = self.sort_by_relevance(wanted);
        let is_wanted = |origin: &&RockOrigin| wanted.matches_name(&origin.rock);
        for plugin in &plugins {
            if let Some(origin) = plugin.origin.as_ref().filter(is_wanted) {
                // Pin both the rock and the plugin's libraries to their origins.
                return servers.follow_release(origin, &plugin.libraries);
            }
        }

        // No plugin came from this rock, but it may be installed as a library.
        let mut origins = plugins
            .iter()
            .flat_map(|plugin| &plugin.libraries)
            .chain(&self.unrecorded);
        match origins.find(is_wanted) {
            Some(origin) => servers.pin_to_origin(origin),
            None => Ok(()),
        }
    }

    /// The installed plugins, in the order in which their origins count. The order matters because
    /// one rock may be installed under several names, from different servers.
    fn sort_by_relevance(&self, wanted: &Requirement) -> Vec<&PluginView> {
        let mut plugins: Vec<&PluginView> = self.installed.iter().collect();
        plugins.sort_by_key(|plugin| {
            if Some(&plugin.name) == self.replaced_plugin.as_ref() {
                Relevance::Replaced
            } else if wanted.name.ends_with(&plugin.name) {
                Relevance::Namesake
            } else {
                Relevance::Other
            }
        });
        plugins
    }

    /// Makes `servers` take the libraries of the `replaced` plugins from their origins.
    pub fn pin_libraries(
        &self,
        replaced: &[PluginView],
        servers: &mut Servers,
    ) -> Result<(), Fault> {
        let mut origins = replaced
            .iter()
            .flat_map(|plugin| &plugin.libraries)
            .chain(&self.unrecorded);
        origins.try_for_each(|origin| servers.pin_to_origin(origin))
    }
}
