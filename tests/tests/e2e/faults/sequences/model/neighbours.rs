//! The model's rules for the plugins beside the main one: files that change several plugins at
//! once, and releases and values that do harm.

use super::{ApplyFile, Config, Configs, Flaw, Model, Plugin, Release, Route};

/// A neighbour whose key begins with this throws on every request.
pub const THROWING_KEY: &str = "throwing";
/// A neighbour whose key begins with this has the flaw [`Flaw::Latent`].
pub const LATENT_KEY: &str = "latent";

impl Model {
    pub fn new_harmful_key(&self, prefix: &str) -> String {
        format!("{prefix}-{}", self.step)
    }

    /// A file with new releases and keys for both neighbours.
    pub fn new_neighbours_file(&self) -> ApplyFile {
        ApplyFile {
            releases: Plugin::NEIGHBOURS
                .map(|plugin| self.new_neighbour(plugin, None))
                .into(),
            configs: self.new_configs(&[Route::Left, Route::Right]),
        }
    }

    /// A file without the right plugin. It has a new release and key for the left one, and upgrades
    /// the main one if that is installed.
    pub fn new_mixed_file(&self) -> ApplyFile {
        let mut releases = vec![self.new_neighbour(Plugin::Left, None)];
        if self.release().is_some() {
            releases.push(self.new_release(None));
        }
        ApplyFile {
            releases,
            configs: self.new_configs(&[Route::Left]),
        }
    }

    /// A file with a flawed release of the left plugin, and new keys for the configured neighbours.
    pub fn new_latent_file(&self) -> ApplyFile {
        let mut configs = self.new_configs(&[Route::Left, Route::Right]);
        configs.retain(|route, _| self.config(*route).is_some());
        ApplyFile {
            releases: vec![self.new_neighbour(Plugin::Left, Some(Flaw::Latent))],
            configs,
        }
    }

    /// A file with a sound release of the left plugin, and a key that makes it throw.
    pub fn new_throwing_file(&self) -> ApplyFile {
        let config = Config {
            key: self.new_harmful_key(THROWING_KEY),
            extra: None,
        };
        ApplyFile {
            releases: vec![self.new_neighbour(Plugin::Left, None)],
            configs: [(Route::Left, config)].into(),
        }
    }

    fn new_neighbour(&self, plugin: Plugin, flaw: Option<Flaw>) -> Release {
        Release {
            plugin,
            has_extra: false,
            ..self.new_release(flaw)
        }
    }

    fn new_configs(&self, routes: &[Route]) -> Configs {
        let config = Config {
            key: self.new_key(),
            extra: None,
        };
        routes
            .iter()
            .map(|route| (*route, config.clone()))
            .collect()
    }
}
