//! Decides the answer of the simulated Kong's `/status/ready`.
//!
//! A node is ready once it has built its router and its plugins iterator, the table of the plugins
//! that run for a request. The master and the workers count these builds in shared memory.

use super::WorkerState;
use crate::kong::db::EMPTY_HASH;

impl WorkerState {
    /// Checks readiness as Kong's `/status/ready` does. The error is Kong's reason.
    pub fn check_ready(&self) -> Result<(), String> {
        if self.shared.is_draining() {
            return Err("draining".to_owned());
        }
        if self.store().is_database() {
            self.check_ready_with_database()
        } else {
            self.check_ready_without_database()
        }
    }

    /// With a database, one build of each is enough: the master builds them for all workers.
    fn check_ready_with_database(&self) -> Result<(), String> {
        let (router_builds, iterator_builds) = self.shared.builds();
        if !self.store().is_reachable() {
            return Err("failed to connect to database".to_owned());
        }
        if router_builds == 0 {
            return Err("router builds not yet complete".to_owned());
        }
        if iterator_builds == 0 {
            return Err("plugins iterator build not yet complete".to_owned());
        }
        Ok(())
    }

    /// Without a database, every worker must have built its router and its iterator.
    fn check_ready_without_database(&self) -> Result<(), String> {
        let (router_builds, iterator_builds) = self.shared.builds();
        let workers = self.worker_count as u64;
        let has_config = self
            .store()
            .read()
            .is_ok_and(|data| data.hash != EMPTY_HASH);
        if !has_config {
            return Err("no configuration available (empty configuration present)".to_owned());
        }
        if router_builds < workers {
            return Err(format!(
                "router builds not yet complete, router ready in {router_builds} of \
                 {workers} workers"
            ));
        }
        if iterator_builds < workers {
            return Err(format!(
                "plugins iterator builds not yet complete, plugins iterator ready in \
                 {iterator_builds} of {workers} workers"
            ));
        }
        Ok(())
    }
}
