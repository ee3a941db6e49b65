//! Detects an outage of Kong's database, and retries a reload that the outage has made fail.
//!
//! A reload that fails during an outage does not show that the new release is faulty, and a
//! rollback would need the database too. So the agent waits for the database. It then checks
//! whether Kong already runs the change, and otherwise reloads again. The wait has no time limit
//! here: the control plane's leader cancels the change at its deadline.

use std::time::Duration;

use kctl_kong::admin_api::AdminApi;
use kctl_protocol::codes::Code;
use kctl_protocol::runtime::Poller;
use kctl_protocol::spec::Failure;
use kctl_reconcile::wanted::WantedPlugins;
use tokio::time::Instant;

use super::reload::ReloadFailure;
use crate::Kong;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The release itself may have cut the workers off from the database. So `kong reload`, which has a
/// connection of its own, is tried at this interval even during an outage.
const RELOAD_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// After this many reloads during which Kong lost its database, the agent blames the release.
const MAX_RELOADS: usize = 3;

impl Kong {
    /// Asks Kong whether it reaches its database, and updates the known outage with the
    /// answer. If Kong does not answer, that counts as no outage.
    pub(crate) async fn find_outage(&self) -> Option<Failure> {
        if let Some(outage) = self.find_outage_while_starting().await {
            return Some(outage);
        }
        // The API client records an outage that it meets, so only its end is recorded here.
        if let Some(api) = self.any_api()
            && let Err(failure) = api.check_database().await
            && failure.code == Code::DATABASE_UNREACHABLE
        {
            return Some(failure);
        }
        self.node.database_outage.end();
        None
    }

    /// While workers are starting, connects to the database directly to see whether it hangs. Kong
    /// cannot be asked then: starting workers wait for the database, and answer nothing.
    pub(super) async fn find_outage_while_starting(&self) -> Option<Failure> {
        if self.node.running_processes().ok()?.starting == 0 {
            return None;
        }
        self.any_api()?.find_hanging_database().await
    }

    fn any_api(&self) -> Option<AdminApi> {
        let prepared = self.node.read_prepared_cached().ok()?;
        self.node
            .status_api(&prepared)
            .or_else(|| self.node.admin_api(&prepared))
    }

    /// As [`Self::find_outage`], but asks only if an outage is known.
    pub(crate) async fn recheck_known_outage(&self) -> Option<Failure> {
        match self.node.database_outage.ongoing() {
            Some(_) => self.find_outage().await,
            None => None,
        }
    }

    /// Records an outage, if there is one. Does not wait for workers that crash or hang.
    pub(crate) async fn look_for_outage(&self) {
        if let Ok(prepared) = self.node.read_prepared_cached() {
            self.unless_unresponsive(&prepared, self.find_outage())
                .await;
        }
    }

    /// Runs `reload`, and repeats it if an outage may be why it failed.
    ///
    /// A failure is `Sent` if Kong's master got the signal to reload, so that the caller must roll
    /// back. After `NotSent`, Kong is unchanged.
    pub(super) async fn reload_through_outages<F: Future<Output = Result<(), ReloadFailure>>>(
        &self,
        wanted: &WantedPlugins,
        reload: impl Fn() -> F,
    ) -> Result<(), ReloadFailure> {
        // How many tries have signalled Kong's master. After the first, Kong may run the change.
        let mut signals_sent = 0;
        loop {
            let started_at = Instant::now();
            match reload().await {
                Ok(()) => return Ok(()),
                Err(ReloadFailure::Sent(failure)) => {
                    signals_sent += 1;
                    if !self.is_explained_by_outage(&failure, started_at).await {
                        return Err(ReloadFailure::Sent(failure));
                    }
                    if signals_sent == MAX_RELOADS {
                        return Err(ReloadFailure::Sent(blame_release(failure)));
                    }
                    tracing::info!(%failure, "the reload waits for the database");
                    self.wait_for_database().await;
                    // The workers of this try may have finished starting in the meantime.
                    if self.prove_current_state(wanted).await.is_ok() {
                        return Ok(());
                    }
                }
                Err(ReloadFailure::NotSent(failure)) => {
                    if signals_sent == 0 {
                        return Err(ReloadFailure::NotSent(failure));
                    }
                    if failure.code != Code::DATABASE_UNREACHABLE {
                        // An earlier try sent a signal, so the caller must roll back.
                        return Err(ReloadFailure::Sent(failure));
                    }
                    // Wait, and then always reload again. To verify the earlier try instead, the
                    // agent would need its position in Kong's log, which this try has discarded.
                    self.wait_for_database().await;
                }
            }
        }
    }

    /// Waits until the outage ends, or until the next reload is due anyway.
    async fn wait_for_database(&self) {
        let poller = Poller::every(POLL_INTERVAL).for_at_most(RELOAD_RETRY_INTERVAL);
        while poller.pause().await.is_ok() {
            if self.find_outage().await.is_none() {
                return;
            }
        }
    }

    async fn is_explained_by_outage(&self, failure: &Failure, started_at: Instant) -> bool {
        let is_kong_down = self.node.running_processes().is_err();
        if is_kong_down {
            return false;
        }
        self.look_for_outage().await;
        failure.code == Code::DATABASE_UNREACHABLE
            || self.node.database_outage.since(started_at).is_some()
    }
}

/// Turns a repeated outage into a failure of the release. Other failures pass through.
fn blame_release(failure: Failure) -> Failure {
    if failure.code != Code::DATABASE_UNREACHABLE {
        return failure;
    }
    let message = format!(
        "{MAX_RELOADS} reloads failed, although the database answered before each: {}",
        failure.message
    );
    Failure::new(Code::RELOAD_FAILED, message)
}
