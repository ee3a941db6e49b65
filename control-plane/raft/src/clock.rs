//! This member's copy of the cluster's clock, which stamps the log and times every wait.
//!
//! The clock keeps running through elections and ignores the steps of wall clocks: the leader's
//! heartbeats carry it, and each member continues it on its own steady clock. Only a member that
//! has heard no other since its start has to guess the time from its wall clock.

use std::sync::Arc;

use kctl_protocol::time::Timestamp;
use kctl_state::state::ClusterState;
use kctl_state::state::clock::ClockReading;
use parking_lot::Mutex;

/// The value in a message whose sender only guesses the time.
const UNKNOWN: u64 = 0;

/// Cheap to clone; all clones share one clock.
#[derive(Clone, Debug, Default)]
pub(crate) struct Clock(Arc<Mutex<ClockReading>>);

impl Clock {
    pub fn now(&self) -> Timestamp {
        self.0.lock().at(Timestamp::steady())
    }

    pub fn follow_state(&self, state: &ClusterState) {
        let mut reading = self.0.lock();
        reading.follow_state(state, Timestamp::steady(), Timestamp::now());
    }

    /// From now on, this member's time is the cluster's.
    pub fn lead(&self) {
        self.0.lock().lead();
    }

    /// The time for a message to another member.
    pub fn to_wire(&self) -> u64 {
        if self.0.lock().is_guess() {
            UNKNOWN
        } else {
            self.now().0
        }
    }

    /// Takes the time from a message. Any member's time is better than a guess.
    pub fn follow_message(&self, clock_ms: u64, is_from_leader: bool) {
        let mut reading = self.0.lock();
        if clock_ms != UNKNOWN && (is_from_leader || reading.is_guess()) {
            reading.set(Timestamp(clock_ms), Timestamp::steady());
        }
    }
}
