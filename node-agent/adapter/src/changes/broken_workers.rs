//! Lets a change go on when a release has made Kong's workers crash or hang.
//!
//! Such workers may never answer the requests that come before a reload, so the agent stops waiting
//! for them. It does so only if the traffic samples have shown a recent crash or stall. A frozen
//! database also delays `/status`, but then the workers still answer other requests, and a reload
//! must wait for the database.
//!
//! `prepared` is always the settings that `kong prepare` wrote.

use std::time::Duration;

use kctl_kong::conf::kong_env::KongEnv;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use crate::Kong;

/// A worker that does not hang answers the simplest request within this time.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Kong {
    /// The result of requests to Kong's APIs; `None` as soon as its workers are known not to
    /// answer.
    pub(crate) async fn unless_unresponsive<T>(
        &self,
        prepared: &KongEnv,
        requests: impl Future<Output = T>,
    ) -> Option<T> {
        // Requests are idempotent, so they can be dropped.
        tokio::select! {
            biased;
            answer = requests => Some(answer),
            () = self.wait_until_unresponsive(prepared) => None,
        }
    }

    /// Returns once the workers are known not to answer. Never returns while they are healthy.
    async fn wait_until_unresponsive(&self, prepared: &KongEnv) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let has_crash_or_stall = self.traffic.has_broken_workers();
            if has_crash_or_stall && self.fails_to_answer(prepared).await {
                return;
            }
        }
    }

    /// Tests the workers with the simplest request. Returns false if Kong has no API to ask.
    async fn fails_to_answer(&self, prepared: &KongEnv) -> bool {
        let Some(api) = self
            .node
            .status_api(prepared)
            .or_else(|| self.node.admin_api(prepared))
        else {
            return false;
        };

        let has_failed_recently = self.traffic.has_hung_workers();
        if has_failed_recently {
            return true;
        }
        if tokio::time::timeout(ANSWER_TIMEOUT, api.is_answering()).await == Ok(true) {
            return false;
        }
        self.traffic.record_hung_workers();
        true
    }

    /// Runs the `checks` before a reload that lists the plugins `names`, but skips them if the
    /// workers do not answer.
    pub(super) async fn check_if_responsive(
        &self,
        prepared: &KongEnv,
        names: &[String],
        checks: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        let keeps_all_plugins = prepared
            .plugins()
            .is_ok_and(|running| running.iter().all(|name| names.contains(name)));
        if !keeps_all_plugins {
            // Kong may still use the plugin that the reload drops, so the checks must pass.
            return checks.await;
        }
        match self.unless_unresponsive(prepared, checks).await {
            // Crashing workers break connections instead of hanging, which counts as no answer too.
            Some(Err(failure))
                if failure.code == Code::ADMIN_API_UNREACHABLE && self.traffic.has_crashes() =>
            {
                Ok(())
            }
            Some(result) => result,
            None => Ok(()),
        }
    }
}
