//! Replaces workers that a release has made crash or hang, without waiting for their APIs.
//!
//! Only workers that the samples have shown to be in distress are treated so. A frozen database also delays `/status`, but such
//! workers still answer other requests, and a reload must wait for the database.

use std::time::Duration;

use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;
use tokio::time::Instant;

use crate::gateway::conf::kong_env::KongEnv;
use crate::gateway::kong::Kong;

/// A crash or a stall counts for so long.
const LATELY: Duration = Duration::from_secs(5);
/// A worker that does not hang answers the simplest request within this time.
const PATIENCE: Duration = Duration::from_millis(500);
const POLL: Duration = Duration::from_millis(100);

fn is_recent(moment: Option<Instant>) -> bool {
    moment.is_some_and(|at| at.elapsed() < LATELY)
}

impl Kong {
    pub(super) fn has_crashes(&self) -> bool {
        is_recent(self.sampler.lock().crashed_at)
    }

    pub(crate) fn is_in_distress(&self) -> bool {
        self.has_crashes() || is_recent(self.gauges.lock().stalled_at)
    }

    /// The result of requests to Kong's APIs; `None` as soon as its workers are known not to answer.
    pub(crate) async fn unless_unresponsive<T>(
        &self,
        prepared: &KongEnv,
        asking: impl Future<Output = T>,
    ) -> Option<T> {
        let unresponsive = async {
            loop {
                tokio::time::sleep(POLL).await;
                let api = self
                    .is_in_distress()
                    .then(|| self.status_api(prepared).or_else(|| self.admin(prepared)))
                    .flatten();
                let Some(api) = api else { continue };
                if is_recent(self.gauges.lock().hung_at) {
                    return;
                }
                if tokio::time::timeout(PATIENCE, api.is_answering()).await != Ok(true) {
                    self.gauges.lock().hung_at = Some(Instant::now());
                    return;
                }
            }
        };
        // Requests are idempotent, so they can be dropped.
        tokio::select! {
            biased;
            answer = asking => Some(answer),
            () = unresponsive => None,
        }
    }

    /// Runs the checks before a reload that lists `names`. Unresponsive workers fail them only if the reload drops a plugin: Kong
    /// may still use that one.
    pub(super) async fn check_if_responsive(
        &self,
        prepared: &KongEnv,
        names: &[String],
        checks: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        if !prepared
            .plugins()
            .is_ok_and(|running| running.iter().all(|name| names.contains(name)))
        {
            return checks.await;
        }
        match self.unless_unresponsive(prepared, checks).await {
            Some(Err(failure))
                if failure.code == Code::ADMIN_API_UNREACHABLE && self.has_crashes() =>
            {
                Ok(())
            }
            checked => checked.unwrap_or(Ok(())),
        }
    }
}
