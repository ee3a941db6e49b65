//! The view of a plugin in a group: its release, and how many of its nodes run it.

use kctl_protocol::digest::{Digest, FileEntry};
use kctl_protocol::name::{GroupName, NodeId, PluginName};
use kctl_protocol::proto::v1;
use kctl_protocol::spec::Stage;
use kctl_rollout::traffic::ongoing::is_throwing;
use kctl_state::state::model::{Plugin, Release, RockOrigin};
use kctl_state::state::operation::{Operation, OperationKind};
use kctl_state::state::target::Target;

use crate::{ViewSources, text_or_empty};

impl ViewSources<'_> {
    pub fn plugins(&self) -> Vec<v1::PluginView> {
        let mut views = Vec::new();
        for (group, record) in &self.state.groups {
            for (name, plugin) in &record.plugins {
                // A dry run also creates a record, for its lock. Show only plugins that are
                // installed or being installed.
                if plugin.release.is_some() || self.state.running_change(plugin).is_some() {
                    views.push(self.plugin(group, name, plugin));
                }
            }
        }
        views
    }

    pub fn plugin(&self, group: &GroupName, name: &PluginName, plugin: &Plugin) -> v1::PluginView {
        let operation = self.state.running_change(plugin);
        // During the first install, show the release that is coming.
        let shown_install = plugin
            .installed()
            .or(operation.map(Operation::subject_release));
        let digest = shown_install.map(|install| install.release);
        let release = digest.and_then(|digest| self.state.releases.get(&digest));

        let targets = self.list_target_nodes(group, plugin);
        let total = targets.len() as u32;
        let nodes_on_release = self.count_nodes_running(&targets, name, digest);
        let upgrade = operation.map_or_else(Vec::new, |operation| {
            self.upgrade_progress(operation, &targets)
        });
        let stage = summarize_stage(total, nodes_on_release, &upgrade);

        // The plugin's configurations in Kong that the running operation has recorded.
        let references = operation.map_or(0, |operation| operation.entities.len() as u32);
        v1::PluginView {
            name: name.to_string(),
            digest: text_or_empty(digest),
            group: group.to_string(),
            stage: stage.into(),
            nodes_enabled: nodes_on_release,
            nodes_total: total,
            throwing: self.count_nodes_throwing(&targets, name),
            upgrade,
            operation: text_or_empty(operation.map(|operation| &operation.id)),
            installed_at: plugin.release.map(|_| self.show_time(plugin.installed_at)),
            references,
            method: text_or_empty(shown_install.map(|install| install.method.name())),
            place: text_or_empty(shown_install.map(|install| install.method.directory())),
            set_nginx: shown_install.is_some_and(|install| install.set_nginx),
            pinned: plugin.pinned.clone().unwrap_or_default(),
            target_nodes: match &plugin.target {
                Target::AllNodes => Vec::new(),
                Target::Nodes(nodes) => nodes.iter().map(ToString::to_string).collect(),
            },
            ..release.map(describe_release).unwrap_or_default()
        }
    }

    /// The nodes that should run the plugin. Nodes that are being decommissioned, or are ephemeral
    /// and silent, do not count.
    fn list_target_nodes<'s>(&'s self, group: &'s GroupName, plugin: &Plugin) -> Vec<&'s NodeId> {
        self.state
            .staying_nodes_of(group)
            .map(|(node, _)| node)
            .filter(|node| plugin.target.includes(node))
            .collect()
    }

    /// How many nodes run the new release, and how many the former one. Empty unless the operation
    /// upgrades to another release.
    fn upgrade_progress(
        &self,
        operation: &Operation,
        targets: &[&NodeId],
    ) -> Vec<v1::ReleaseNodes> {
        if operation.kind != OperationKind::Upgrade || operation.previous == Some(operation.release)
        {
            return Vec::new();
        }
        let release_nodes = |version: &str, digest: Digest| v1::ReleaseNodes {
            version: version.to_owned(),
            digest: digest.to_string(),
            nodes: self.count_nodes_running(targets, &operation.plugin, Some(digest)),
        };
        let mut releases = vec![release_nodes(&operation.version, operation.release)];
        if let Some(previous) = operation.previous {
            releases.push(release_nodes(&operation.previous_version, previous));
        }
        releases
    }

    fn count_nodes_throwing(&self, nodes: &[&NodeId], plugin: &PluginName) -> u32 {
        nodes
            .iter()
            .filter(|node| is_throwing(self.state, self.fleet, node, plugin.as_str(), self.now))
            .count() as u32
    }

    fn count_nodes_running(
        &self,
        nodes: &[&NodeId],
        plugin: &PluginName,
        digest: Option<Digest>,
    ) -> u32 {
        nodes
            .iter()
            .filter_map(|node| self.fleet.status(node)?.plugins.get(plugin))
            .filter(|status| status.stage == Stage::Enabled)
            .filter(|status| status.loaded.as_ref().map(|release| release.digest) == digest)
            .count() as u32
    }
}

/// A plugin is enabled once all its nodes run it. During an upgrade, either release counts.
fn summarize_stage(total: u32, nodes_on_release: u32, upgrade: &[v1::ReleaseNodes]) -> Stage {
    let nodes_on_either_release: u32 = upgrade.iter().map(|release| release.nodes).sum();
    let nodes_running = nodes_on_release.max(nodes_on_either_release);
    if total > 0 && nodes_running == total {
        Stage::Enabled
    } else {
        Stage::Installed
    }
}

/// A view with only the fields that come from the release.
fn describe_release(release: &Release) -> v1::PluginView {
    v1::PluginView {
        version: release.version.clone(),
        files: release.files.iter().map(file_view).collect(),
        modules: release.extras.iter().map(file_view).collect(),
        nginx: release.nginx.iter().map(ToString::to_string).collect(),
        origin: release.origin.as_deref().map(rock_origin),
        libraries: release.libraries.iter().map(rock_origin).collect(),
        ..Default::default()
    }
}

fn rock_origin(origin: &RockOrigin) -> v1::RockOrigin {
    v1::RockOrigin {
        rock: origin.rock.clone(),
        version: origin.version.clone(),
        server: origin.server.clone(),
    }
}

fn file_view(entry: &FileEntry) -> v1::FileView {
    v1::FileView {
        path: entry.path.clone(),
        sha256: entry.sha256.to_string(),
        size: entry.size,
    }
}
