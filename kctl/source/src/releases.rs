//! Rules out versions of a library that conflict with releases in the cluster.
//!
//! All plugins of a Kong share one Lua path. So if two releases have the same module, it must have
//! the same content in both.

use std::collections::BTreeSet;

use kctl_package::{OtherRelease, RockContents};
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::PluginView;
use kctl_protocol::suggestion::SuggestedCommand;

#[derive(Debug)]
pub(super) struct ClusterReleases {
    /// Stored releases whose plugin and version the command installs again. Their
    /// modules must be chosen again, so that a repeated install gives the same release.
    same_version: Vec<OtherRelease>,
    /// The releases of the installed plugins that the command does not replace.
    unchanged: Vec<OtherRelease>,
    /// The group of nodes that has the `unchanged` plugins. Only the hint about them names it.
    group: String,
    /// The plugins of `unchanged` that have ruled out a version of a rock.
    conflicting_plugins: BTreeSet<String>,
}

impl ClusterReleases {
    pub fn new(same_version: Vec<OtherRelease>, unchanged: &[PluginView]) -> Self {
        Self {
            same_version,
            unchanged: unchanged.iter().map(OtherRelease::from).collect(),
            group: unchanged
                .first()
                .map(|plugin| plugin.group.clone())
                .unwrap_or_default(),
            conflicting_plugins: BTreeSet::new(),
        }
    }

    /// Says why a rock does not fit these releases, if so. Also records the conflicting plugins for
    /// [`Self::add_conflict_hint`].
    pub fn find_conflict(&mut self, contents: &RockContents) -> Option<String> {
        for release in &self.unchanged {
            if describe_conflict(contents, release).is_some() {
                self.conflicting_plugins.insert(release.plugin.clone());
            }
        }
        self.same_version
            .iter()
            .chain(&self.unchanged)
            .find_map(|release| describe_conflict(contents, release))
    }

    /// Names the plugins that have to change together with the `replaced` ones.
    pub fn add_conflict_hint(&self, fault: Fault, replaced: &[PluginView]) -> Fault {
        if fault.code != Code::DEPENDENCY_CONFLICT || self.conflicting_plugins.is_empty() {
            return fault;
        }
        let all = replaced
            .iter()
            .map(|plugin| &plugin.name)
            .chain(&self.conflicting_plugins);
        let names = all.map(String::as_str).collect::<Vec<_>>().join(" ");
        fault.hint(format!(
            "plugins that share a library change it together: \
             name all their sources in one install, or run {}",
            SuggestedCommand::new("plugin upgrade")
                .arg(names)
                .group(&self.group)
        ))
    }
}

/// Names the first module that both have, but with different content.
fn describe_conflict(rock: &RockContents, release: &OtherRelease) -> Option<String> {
    let (path, _) = release.modules.iter().find(|(path, sha256)| {
        rock.modules
            .iter()
            .any(|(rock_path, bytes)| rock_path == path && Digest::of(bytes).to_string() != *sha256)
    })?;
    Some(format!(
        "{path} differs from that of {} {} in the cluster",
        release.plugin, release.version
    ))
}
