//! Looks for a memory leak in a node's nginx workers. They also grow while they warm up after a
//! large revision, which edits many plugin configurations at once. That growth does not count.

use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::MemoryGrowth;
use kctl_state::state::configs::{ConfigRevision, Configs};
use kctl_state::state::model::ClusterState;

use super::NodeTraffic;
use crate::traffic::ongoing::find_served_at;

/// Fewer configurations cannot explain a growth that is large enough to be reported.
const MANY_CONFIGS: usize = 100;
/// Workers rebuild their plugins and fill their caches for about this long.
const WARM_UP_MS: u64 = 30_000;

impl NodeTraffic<'_> {
    /// Finds growth after the warm-up that follows the last large revision.
    pub(crate) fn find_memory_growth(&self, state: &ClusterState) -> Option<MemoryGrowth> {
        let warm_at = self
            .list_configs(state)
            .filter_map(|configs| self.find_end_of_warm_up(configs))
            .max();
        self.history.find_memory_growth(warm_at.unwrap_or_default())
    }

    /// When the warm-up after the last large revision ends; `None` without such a revision.
    fn find_end_of_warm_up(&self, configs: &Configs) -> Option<Timestamp> {
        let mut revisions = configs.revisions.iter();
        let revision =
            revisions.rfind(|revision| count_edits(configs, revision) >= MANY_CONFIGS)?;
        let is_newest = configs.newest()?.number == revision.number;
        let served_at = match find_served_at(revision, self.report.config_delay_ms) {
            Some(at) => at,
            // The revision is not written to Kong yet, so ignore all growth measured so far.
            None if is_newest && revision.applied.is_none() => self.history.until,
            // The time of the write is not recorded, so use the time when it was requested.
            None => revision.at,
        };
        Some(served_at.plus_ms(WARM_UP_MS))
    }
}

fn count_edits(configs: &Configs, revision: &ConfigRevision) -> usize {
    if let Some(edits) = &revision.edits {
        let by_plugin = edits.by_plugin.values();
        return by_plugin.map(|edits| edits.first.len() + edits.more).sum();
    }
    // Without a record of the edits, only the number of configurations is known.
    let former_count = configs
        .revision_before(revision)
        .map_or(0, |former| former.count);
    revision.count.abs_diff(former_count) as usize
}
