//! Measures for how long a plugin that is being removed has had no configuration in Kong. Kong's
//! data planes need some of that time to load the deletions.

use std::collections::BTreeMap;
use std::time::Duration;

use kctl_protocol::name::PluginName;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Scans further apart than this belong to different removals.
const MAX_SCAN_GAP: Duration = Duration::from_secs(30);

/// The progress of each removal that waits for data planes.
#[derive(Debug, Default)]
pub(super) struct DetachWatches {
    watches: Mutex<BTreeMap<PluginName, Watch>>,
}

#[derive(Clone, Debug)]
struct Watch {
    /// Since when the plugin is no longer used.
    unused_since: Option<Instant>,
    scanned_at: Instant,
}

impl DetachWatches {
    /// Records a scan that found entities of the plugin.
    pub fn record_in_use(&self, plugin: &PluginName) {
        self.update(plugin, |watch| watch.unused_since = None);
    }

    /// Records a scan that found no entity of the plugin. Returns the time since the first such
    /// scan.
    pub fn record_unused(&self, plugin: &PluginName) -> Duration {
        self.update(plugin, |watch| {
            watch
                .unused_since
                .get_or_insert_with(Instant::now)
                .elapsed()
        })
    }

    /// Changes the record of a plugin. Starts with an empty record if the last scan was too long
    /// ago.
    fn update<R>(&self, plugin: &PluginName, change: impl FnOnce(&mut Watch) -> R) -> R {
        let now = Instant::now();
        let mut watches = self.watches.lock();
        watches.retain(|_, watch| now - watch.scanned_at < MAX_SCAN_GAP);
        let new = Watch {
            unused_since: None,
            scanned_at: now,
        };
        let watch = watches.entry(plugin.clone()).or_insert(new);
        watch.scanned_at = now;
        change(watch)
    }
}
