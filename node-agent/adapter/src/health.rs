//! Tells whether Kong is ready, and whether its workers crash or hang.
//!
//! Such workers may never answer, so the agent stops waiting for them if both of these hold:
//!
//! 1. The traffic samples show a recent crash, or a stall: a long wait for `/status`.
//! 2. The workers do not answer even the simplest request. This rules out a frozen database, which
//!    also stalls `/status`. In that case a reload must keep waiting for the database.

pub(crate) mod database;

use std::time::Duration;

use kctl_kong::admin_api::KongReadiness;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_protocol::spec::ConfigHome;
use tokio::time::Instant;

use crate::node::KongNode;

/// How long a crash, a stall or a hang counts as recent.
const RECENT_WINDOW: Duration = Duration::from_secs(5);
/// How long an answer that Kong is ready is reused.
const READINESS_TTL: Duration = Duration::from_millis(200);
/// A worker that does not hang answers the simplest request within this time.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The latest signs of health and of trouble.
#[derive(Debug, Default)]
pub(crate) struct Health {
    /// When Kong last said that it is ready, unless it was reloaded since.
    pub ready_at: Option<Instant>,
    /// When a serving worker last crashed.
    pub crashed_at: Option<Instant>,
    /// When a request for `/status` last waited so long that the workers may hang.
    pub stalled_at: Option<Instant>,
    /// When the present workers last left the simplest request unanswered.
    pub hung_at: Option<Instant>,
}

impl Health {
    pub fn has_crashes(&self) -> bool {
        is_within(self.crashed_at, RECENT_WINDOW)
    }

    pub fn has_crash_or_stall(&self) -> bool {
        self.has_crashes() || is_within(self.stalled_at, RECENT_WINDOW)
    }
}

/// Asks the Status API whether Kong is ready; `None` if it is missing or does not answer.
pub(crate) async fn readiness(node: &KongNode, prepared: &KongEnv) -> Option<KongReadiness> {
    let readiness = node.status_api(prepared)?.readiness().await.ok();
    node.health.lock().ready_at = (readiness == Some(KongReadiness::Ready)).then(Instant::now);
    readiness
}

/// As [`readiness`], but does not ask a Kong with a database that was ready a moment ago.
/// Each answer costs such a Kong a connection to its database.
pub(crate) async fn recent_readiness(node: &KongNode, prepared: &KongEnv) -> Option<KongReadiness> {
    let was_ready = is_within(node.health.lock().ready_at, READINESS_TTL);
    if was_ready && prepared.home() == ConfigHome::Database {
        Some(KongReadiness::Ready)
    } else {
        readiness(node, prepared).await
    }
}

/// The result of requests to Kong's APIs; `None` as soon as its workers are known not to
/// answer.
pub(crate) async fn unless_unresponsive<T>(
    node: &KongNode,
    prepared: &KongEnv,
    requests: impl Future<Output = T>,
) -> Option<T> {
    // Requests are idempotent, so they can be dropped.
    tokio::select! {
        biased;
        answer = requests => Some(answer),
        () = wait_until_unresponsive(node, prepared) => None,
    }
}

/// Never returns while the workers are healthy.
async fn wait_until_unresponsive(node: &KongNode, prepared: &KongEnv) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let has_crash_or_stall = node.health.lock().has_crash_or_stall();
        if has_crash_or_stall && fails_to_answer(node, prepared).await {
            return;
        }
    }
}

/// Tests the workers with the simplest request. Returns false if Kong has no API to ask.
async fn fails_to_answer(node: &KongNode, prepared: &KongEnv) -> bool {
    let Some(api) = node.status_or_admin_api(prepared) else {
        return false;
    };
    if is_within(node.health.lock().hung_at, RECENT_WINDOW) {
        return true;
    }
    if tokio::time::timeout(ANSWER_TIMEOUT, api.is_answering()).await == Ok(true) {
        return false;
    }
    node.health.lock().hung_at = Some(Instant::now());
    true
}

fn is_within(moment: Option<Instant>, period: Duration) -> bool {
    moment.is_some_and(|at| at.elapsed() < period)
}
