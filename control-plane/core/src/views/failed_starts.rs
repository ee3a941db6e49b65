//! Containers whose Kong did not start because of a plugin.

use kctl_shared::digest::Digest;
use kctl_shared::name::GroupName;
use kctl_shared::proto::v1;

use super::ViewSources;

impl ViewSources<'_> {
    /// Leaves out the releases that the group no longer has: the next start gets others.
    pub(super) fn failed_starts(&self, group: &GroupName) -> Vec<v1::FailedStartView> {
        let starts = self
            .fleet
            .failed_starts
            .current(self.now)
            .filter(|(_, start)| start.group == *group);
        let views = starts.filter_map(|(node, start)| {
            let version = start
                .release
                .map_or(Some(""), |release| self.version_in_use(group, release))?;
            Some(v1::FailedStartView {
                node: node.to_string(),
                kong_version: start.kong_version.clone(),
                plugin: start.plugin.clone(),
                version: version.to_owned(),
                error: Some(super::error(&start.failure)),
            })
        });
        views.collect()
    }

    /// The version of a release that the group has installed or is installing.
    fn version_in_use(&self, group: &GroupName, release: Digest) -> Option<&str> {
        let is_used = self
            .state
            .groups
            .get(group)?
            .plugins
            .values()
            .any(|plugin| {
                let operation = plugin
                    .operation
                    .as_ref()
                    .and_then(|id| self.state.operations.get(id));
                plugin.release == Some(release)
                    || operation.is_some_and(|operation| operation.release == release)
            });
        self.state
            .releases
            .get(&release)
            .filter(|_| is_used)
            .map(|release| release.version.as_str())
    }
}
