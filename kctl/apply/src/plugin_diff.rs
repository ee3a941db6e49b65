//! The installs and removals of plugins, as `kctl diff` shows them.

use std::cmp::Ordering;

use kctl_install::release_diff::SchemaFieldDiff;
use kctl_package::Package;
use kctl_package::diff::FileChangeKind;
use kctl_protocol::proto::v1::PluginView;
use kctl_protocol::version;
use serde::Serialize;

#[derive(Debug, Default, Serialize)]
pub struct Install {
    pub plugin: String,
    /// The installed version; empty if the plugin is not installed.
    pub from: String,
    pub to: String,
    pub digest: String,
    /// Empty for a first install.
    pub files: Vec<ChangedFile>,
    pub fields: Vec<SchemaFieldDiff>,
    /// The former and the new priority, if they differ.
    pub priority: Option<[f64; 2]>,
    pub dropped: Vec<DroppedValue>,
    /// The configurations in the user's files are written before the install, because the new
    /// release rejects the values that Kong has now.
    pub values_first: bool,
}

/// A file that differs between the releases. Its content is left out, because a plan ends up in
/// logs and comments.
#[derive(Debug, Serialize)]
pub struct ChangedFile {
    pub path: String,
    pub change: FileChangeKind,
}

/// A value in Kong that the release has no field for.
#[derive(Debug, Serialize)]
pub struct DroppedValue {
    pub scope: String,
    pub path: String,
    /// JSON.
    pub old: String,
}

#[derive(Debug, Serialize)]
pub struct Removal {
    pub plugin: String,
    pub version: String,
    /// The number of the plugin's configurations in Kong, managed or not. `None` if unknown.
    pub configurations: Option<usize>,
}

impl Install {
    pub fn of(package: &Package, current: Option<&PluginView>) -> Self {
        Self {
            plugin: package.plugin.to_string(),
            from: current.map(|view| view.version.clone()).unwrap_or_default(),
            to: package.version.clone(),
            digest: package.digest().to_string(),
            ..Self::default()
        }
    }

    pub fn is_downgrade(&self) -> bool {
        version::compare(&self.to, &self.from) == Some(Ordering::Less)
    }
}
