//! Where a node's Kong gets its entities (services, routes, plugin configurations) from.

use super::{KongFacts, KongRole};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfigHome {
    Database,
    /// A declarative file, or the same text in a setting.
    File,
    /// Only Kong's memory: the configuration is posted to `/config`.
    Posted,
    /// The control plane of a hybrid cluster sends the configuration.
    DataPlane,
}

impl ConfigHome {
    /// Reads it from Kong's settings, by their keys in kong.conf.
    pub fn from_settings<S: AsRef<str>>(setting: impl Fn(&str) -> Option<S>) -> Self {
        let role = setting("role")
            .map(|role| KongRole::parse(role.as_ref()))
            .unwrap_or_default();
        let has_file = setting("declarative_config")
            .or_else(|| setting("declarative_config_string"))
            .is_some();
        Self::new(
            setting("database").as_ref().map_or("", S::as_ref),
            &role,
            has_file,
        )
    }

    fn new(database: &str, role: &KongRole, has_file: bool) -> Self {
        match (database, role) {
            ("off", KongRole::DataPlane) => Self::DataPlane,
            ("off", _) if has_file => Self::File,
            ("off", _) => Self::Posted,
            _ => Self::Database,
        }
    }

    /// Whether the node has a declarative configuration of its own.
    pub fn is_declarative(self) -> bool {
        matches!(self, Self::File | Self::Posted)
    }
}

impl KongFacts {
    pub fn config_home(&self) -> ConfigHome {
        // `posted` is set only for a Kong with neither a database nor a file.
        let has_file = self.posted.is_none();
        ConfigHome::new(&self.database, &self.role, has_file)
    }
}
