//! Carries a reload through an outage of Kong's database.
//!
//! A reload that fails during an outage says nothing about the release, and its rollback would need
//! the database too. So the agent waits, and then proves or reloads again. The leader ends the wait
//! at its deadline, by taking the change back.

use std::time::Duration;

use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;
use tokio::time::{Instant, sleep};

use super::reload::ReloadFailure;
use crate::gateway::WantedPlugins;
use crate::gateway::admin_api::AdminApi;
use crate::gateway::kong::Kong;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The release itself may have cut the workers off from the database. So `kong reload`, which has a
/// connection of its own, is tried at this interval even during an outage.
const RELOAD_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// If this many reloads lose a database that answered before each of them, the release is the
/// cause.
const MAX_RELOADS: usize = 3;

impl Kong {
    /// Asks Kong whether it lacks its database. If Kong does not answer, that counts as no outage.
    pub(crate) async fn find_outage(&self) -> Option<Failure> {
        if let Some(outage) = self.find_outage_at_start().await {
            return Some(outage);
        }
        if let Some(api) = self.any_api()
            && let Err(failure) = api.check_database().await
            && failure.code == Code::DATABASE_UNREACHABLE
        {
            return Some(failure);
        }
        self.database_outage.end();
        None
    }

    /// The outage that keeps new workers from starting. They wait for their database without a time
    /// limit, and answer nothing.
    pub(super) async fn find_outage_at_start(&self) -> Option<Failure> {
        if self.running_processes().ok()?.starting == 0 {
            return None;
        }
        self.any_api()?.find_hanging_database().await
    }

    fn any_api(&self) -> Option<AdminApi> {
        let prepared = self.prepared_for_samples()?;
        self.status_api(&prepared)
            .or_else(|| self.admin_api(&prepared))
    }

    /// As [`Self::find_outage`], but asks only if an outage is known.
    pub(crate) async fn confirm_outage(&self) -> Option<Failure> {
        self.database_outage.ongoing()?;
        self.find_outage().await
    }

    /// Records an outage, if there is one. Does not wait for workers that crash or hang.
    pub(crate) async fn look_for_outage(&self) {
        if let Some(prepared) = self.prepared_for_samples() {
            self.unless_unresponsive(&prepared, self.find_outage())
                .await;
        }
    }

    /// Runs `reload`, and repeats it if an outage may be why it failed.
    pub(super) async fn reload_through_outages<F: Future<Output = Result<(), ReloadFailure>>>(
        &self,
        wanted: &WantedPlugins,
        reload: impl Fn() -> F,
    ) -> Result<(), ReloadFailure> {
        // `Sent` means that the master got the signal, so that Kong may run the change.
        let mut signals_sent = 0;
        loop {
            let started_at = Instant::now();
            let outcome = reload().await;
            // Each try forgets the log before it, so only workers of the latest one can be proven.
            let may_be_loaded = matches!(outcome, Err(ReloadFailure::Sent(_)));
            match outcome {
                Ok(()) => return Ok(()),
                Err(ReloadFailure::Sent(failure)) => {
                    signals_sent += 1;
                    if self.running_processes().is_err()
                        || !self.is_explained_by_outage(&failure, started_at).await
                    {
                        return Err(ReloadFailure::Sent(failure));
                    }
                    if signals_sent == MAX_RELOADS {
                        return Err(ReloadFailure::Sent(blame_release(failure)));
                    }
                    tracing::info!(%failure, "the reload waits for the database");
                }
                // Kong is unchanged, so the caller can wait without a rollback.
                Err(not_sent) if signals_sent == 0 => return Err(not_sent),
                // The outage goes on.
                Err(ReloadFailure::NotSent(failure))
                    if failure.code == Code::DATABASE_UNREACHABLE => {}
                // An earlier try sent a signal, so the caller must roll back.
                Err(ReloadFailure::NotSent(failure)) => return Err(ReloadFailure::Sent(failure)),
            }

            self.wait_for_database().await;
            if may_be_loaded && self.prove_current_state(wanted).await.is_ok() {
                return Ok(());
            }
        }
    }

    /// Waits until the outage ends, or until the next reload is due anyway.
    async fn wait_for_database(&self) {
        let deadline = Instant::now() + RELOAD_RETRY_INTERVAL;
        sleep(POLL_INTERVAL).await;
        while self.find_outage().await.is_some() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn is_explained_by_outage(&self, failure: &Failure, started_at: Instant) -> bool {
        self.look_for_outage().await;
        failure.code == Code::DATABASE_UNREACHABLE
            || self.database_outage.since(started_at).is_some()
    }
}

/// Turns a repeated outage into a failure of the release.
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
