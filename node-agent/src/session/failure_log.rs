//! Keeps the agent's attempts to reach the control plane from flooding its log.

use super::SessionEnd;

/// Logs why sessions fail. The agent retries for as long as it lives, so a cause is logged only if
/// it differs from the last one.
#[derive(Default)]
pub(super) struct FailureLog {
    /// The last cause; empty after a session that worked. For a fault this is only its code,
    /// because the message may contain the time.
    logged_cause: String,
}

impl FailureLog {
    pub(super) fn record(&mut self, url: &str, end: &SessionEnd) {
        match end {
            SessionEnd::Redirected(_) => {}
            SessionEnd::Closed => self.logged_cause.clear(),
            SessionEnd::Unauthenticated(fault) | SessionEnd::Refused(fault)
                if self.logged_cause == fault.code => {}
            SessionEnd::Unauthenticated(fault) => {
                tracing::error!(
                    %url, %fault, hint = fault.hint,
                    "no session with these credentials; retrying"
                );
                self.logged_cause = fault.code.clone().into();
            }
            SessionEnd::Refused(fault) => {
                tracing::error!(
                    %url, %fault, hint = fault.hint,
                    "the control plane rejects this agent"
                );
                self.logged_cause = fault.code.clone().into();
            }
            SessionEnd::Failed(why) if *why == self.logged_cause => {
                tracing::debug!(%url, %why, "no session");
            }
            SessionEnd::Failed(why) => {
                tracing::warn!(%url, %why, "no session with the control plane; retrying");
                self.logged_cause.clone_from(why);
            }
        }
    }
}
