//! Computes from Kong's settings how long a changed entity takes to reach all workers.
//!
//! With a database, a node first notices the change by polling, and then each worker rebuilds its
//! plugins. `home()` tells where a Kong keeps its entities.
//!
//! ```text
//! write            node notices          workers rebuild       margin ends
//!   |---- poll_ms ----|---------------- rebuild_ms ----------------|
//!   |----------- config_delay_ms ------------|
//! ```

use std::time::Duration;

use kctl_protocol::spec::{ConfigHome, KongRole};

use super::KongEnv;

/// Kong's default for `db_update_frequency` and `worker_state_update_frequency`, in seconds.
const DEFAULT_UPDATE_FREQUENCY: f64 = 5.0;

/// A safety margin on the time that a change takes to reach a read replica.
const REPLICA_MARGIN_MS: u64 = 1000;
/// For the rebuild of a worker's plugins, and for timers that fire late.
pub const REBUILD_MARGIN_MS: u64 = 500;

impl KongEnv {
    /// Milliseconds until this Kong notices a write that another node made to the database.
    pub fn poll_ms(&self) -> u64 {
        // A control plane serves no clients, so nothing waits for it.
        if self.home() != ConfigHome::Database || self.role() == KongRole::ControlPlane {
            return 0;
        }
        (self.poll_seconds() * 1000.0) as u64
    }

    fn poll_seconds(&self) -> f64 {
        self.seconds("db_update_frequency", DEFAULT_UPDATE_FREQUENCY)
            + self.seconds("db_update_propagation", 0.0)
    }

    /// Milliseconds for which workers may still use an entity that has changed in the database.
    /// They poll it, and then rebuild.
    pub fn config_delay_ms(&self) -> u64 {
        if self.home() != ConfigHome::Database {
            return 0;
        }
        let seconds = self.poll_seconds()
            + self.seconds("worker_state_update_frequency", DEFAULT_UPDATE_FREQUENCY);
        (seconds * 1000.0).max(0.0) as u64
    }

    /// Milliseconds from the end of [`Self::poll_ms`] until all workers use the change.
    pub fn rebuild_ms(&self) -> u64 {
        // A control plane serves no clients.
        if self.role() == KongRole::ControlPlane {
            return 0;
        }
        // The agent loads a declarative file itself, and waits until the workers are idle again.
        // If they learn of changes at once, they have rebuilt by then.
        if self.home() == ConfigHome::File && self.notifies_workers_at_once() {
            return 0;
        }
        self.config_delay_ms()
            .saturating_sub(self.poll_ms())
            .saturating_add(REBUILD_MARGIN_MS)
    }

    /// Since Kong 3.0, events are pushed to the workers. Before, each worker polled for them.
    fn notifies_workers_at_once(&self) -> bool {
        let has_legacy_events = matches!(self.get("legacy_worker_events"), Some("on" | "true"));
        self.dialect.version.major_minor() >= (3, 0) && !has_legacy_events
    }

    /// Milliseconds for which a reloaded Kong may still see a deleted entity. It reads the database
    /// again, so only a read replica that lags behind can show one.
    pub fn propagation_ms(&self) -> u64 {
        if self.get("pg_ro_host").is_none() {
            return 0;
        }
        self.config_delay_ms() + REPLICA_MARGIN_MS
    }

    /// How long a change may take from the database of a control plane to its data planes.
    /// `db_update_frequency` counts twice: a control plane polls the database at that interval, and
    /// also pauses that long between two pushes.
    pub fn push_time(&self) -> Duration {
        let seconds = 2.0 * self.seconds("db_update_frequency", DEFAULT_UPDATE_FREQUENCY)
            + self.seconds("db_update_propagation", 0.0);
        const MARGIN_SECONDS: f64 = 1.0;
        const MAX_SECONDS: f64 = 3600.0;
        Duration::from_secs_f64((seconds + MARGIN_SECONDS).clamp(MARGIN_SECONDS, MAX_SECONDS))
    }
}
