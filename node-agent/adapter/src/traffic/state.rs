//! What the adapter keeps in memory between samples of Kong's traffic. Other jobs learn from it only
//! whether Kong's workers crash or hang.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::gauges::Readings;
use super::routes::Routes;
use super::sampler::Sampler;
use super::sampler::memory::MemoryWatch;

/// A crash or a stall counts for so long.
const RECENT_WINDOW: Duration = Duration::from_secs(5);

/// Code that holds several of these locks takes them in the order of the fields.
#[derive(Debug, Default)]
pub(crate) struct TrafficState {
    /// The open sources of traffic samples, and how far each was read.
    sampler: Mutex<Sampler>,
    /// The figures that Kong's APIs have given since the last sample.
    gauges: Mutex<Readings>,
    /// Kong's routes, to which requests are attributed.
    routes: Mutex<Routes>,
    memory: Mutex<MemoryWatch>,
}

impl TrafficState {
    /// Whether a serving worker has just crashed.
    pub(crate) fn has_crashes(&self) -> bool {
        is_recent(self.sampler.lock().crashed_at)
    }

    /// Whether a worker has just crashed, or has kept a request for `/status` waiting.
    pub(crate) fn has_broken_workers(&self) -> bool {
        self.has_crashes() || is_recent(self.gauges.lock().stalled_at)
    }

    /// Records that the present workers have left the simplest request unanswered.
    pub(crate) fn record_hung_workers(&self) {
        self.gauges.lock().hung_at = Some(Instant::now());
    }

    pub(crate) fn has_hung_workers(&self) -> bool {
        is_recent(self.gauges.lock().hung_at)
    }

    pub(super) fn sampler(&self) -> MutexGuard<'_, Sampler> {
        self.sampler.lock()
    }

    pub(super) fn gauges(&self) -> MutexGuard<'_, Readings> {
        self.gauges.lock()
    }

    pub(super) fn memory(&self) -> MutexGuard<'_, MemoryWatch> {
        self.memory.lock()
    }

    pub(super) fn routes(&self) -> MutexGuard<'_, Routes> {
        self.routes.lock()
    }
}

fn is_recent(moment: Option<Instant>) -> bool {
    moment.is_some_and(|at| at.elapsed() < RECENT_WINDOW)
}
