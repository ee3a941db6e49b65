//! Finds out whether new entities in Kong's database explain a rise of the workers' memory. The
//! leader cannot tell, because it does not see the entities that other tools create.
//!
//! Listing them is costly, so it happens only at a new peak of the memory, when the rise is half of
//! what the leader would report as a leak.

use futures_util::FutureExt as _;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_protocol::spec::ConfigHome;
use kctl_protocol::time::Timestamp;
use kctl_reconcile::gateway::TrafficSample;
use tokio::task::JoinHandle;

use crate::node::KongNode;

/// A rise is examined once it has so many bytes over all workers.
const MIN_RISE_BYTES: u64 = 32 << 20;
/// It must also be at least the former peak divided by this.
const MIN_RISE_DIVISOR: u64 = 8;
/// The most that an entity adds to a worker, including the garbage from rebuilding the router. Kong
/// 3.9 needs a fifth of this.
const BYTES_PER_ENTITY: u64 = 128 << 10;
/// Workers may still grow this long after an entity was created.
const REBUILD_MS: u64 = 30_000;
/// Older entities do not count. Otherwise a month's new entities would excuse today's leak.
const MAX_AGE_MS: u64 = 600_000;

#[derive(Debug, Default)]
pub(super) struct MemoryWatch {
    /// The time and the bytes per worker of the last peak that was examined.
    peak: Option<(Timestamp, u64)>,
    /// The task that counts the new entities. It returns whether they explain that peak.
    check: Option<JoinHandle<bool>>,
}

/// A rise is explained if so many entities were created since this time.
#[derive(Debug, PartialEq, Eq)]
struct Explanation {
    entities: u64,
    since: Timestamp,
}

impl MemoryWatch {
    /// At a new peak, returns what would explain it.
    fn record(&mut self, bytes: u64, workers: usize, now: Timestamp) -> Option<Explanation> {
        // Count per worker, because two sets of them serve for a moment during a reload.
        let workers = workers.max(1) as u64;
        let bytes = bytes / workers;
        let (peak_at, peak) = *self.peak.get_or_insert((now, bytes));
        let rise = bytes.saturating_sub(peak);
        if rise < (MIN_RISE_BYTES / workers).max(peak / MIN_RISE_DIVISOR) {
            return None;
        }
        self.peak = Some((now, bytes));
        Some(Explanation {
            entities: rise.div_ceil(BYTES_PER_ENTITY),
            since: peak_at.minus_ms(REBUILD_MS).max(now.minus_ms(MAX_AGE_MS)),
        })
    }

    /// Returns true for one sample, after a count has found enough new entities. At a new peak,
    /// starts the next count in the background.
    pub fn is_rise_explained(
        &mut self,
        node: &KongNode,
        prepared: &KongEnv,
        sample: &TrafficSample,
    ) -> bool {
        let finished = self.check.take_if(|check| check.is_finished());
        let result = finished.and_then(|check| check.now_or_never());
        // Without a database, every load creates all entities anew, so their age tells nothing.
        if prepared.home() == ConfigHome::Database
            && self.check.is_none()
            && let Some(needed) =
                self.record(sample.memory, sample.serving.len(), Timestamp::steady())
            && let Some(api) = node.admin_api(prepared)
        {
            self.check = Some(tokio::spawn(async move {
                let count = api.count_new_entities(needed.since).await;
                count.is_ok_and(|count| count >= needed.entities)
            }));
        }
        matches!(result, Some(Ok(true)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_peak_needs_entities_in_proportion_to_its_rise() {
        let mut watch = MemoryWatch::default();
        for mib in [150, 170, 60, 150] {
            assert_eq!(watch.record(mib << 20, 2, Timestamp(100_000)), None);
        }
        let expected = Explanation {
            entities: 200,
            since: Timestamp(70_000),
        };
        assert_eq!(
            watch.record(200 << 20, 2, Timestamp(110_000)),
            Some(expected)
        );
        assert_eq!(watch.record(210 << 20, 2, Timestamp(111_000)), None);
    }
}
