//! Repeats a reload that an outage of Kong's database has made fail.
//!
//! A reload that fails during an outage does not show that the new release is faulty, and a
//! rollback would need the database too. So the agent waits for the database. It then checks
//! whether Kong already runs the change, and otherwise reloads again. The wait has no time limit
//! here: the control plane's leader cancels the change at its deadline.

use std::time::Duration;

use kctl_protocol::codes::Code;
use kctl_protocol::runtime::Poller;
use kctl_protocol::spec::Failure;
use kctl_reconcile::wanted::WantedPlugins;
use tokio::time::Instant;

use crate::changes::prove::current_state::prove_current_state;
use crate::changes::reload::ReloadFailure;
use crate::health::database::{find_outage, look_for_outage};
use crate::node::KongNode;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The release itself may have cut the workers off from the database. So `kong reload`, which has a
/// connection of its own, is tried at this interval even during an outage.
const RELOAD_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// After this many reloads during which Kong lost its database, the agent blames the release.
const MAX_RELOADS: usize = 3;

/// Runs `reload`, and repeats it if an outage may be why it failed.
///
/// A failure is `Sent` if Kong's master got the signal to reload, so that the caller must roll
/// back. After `NotSent`, Kong is unchanged.
pub(super) async fn reload_through_outages<F: Future<Output = Result<(), ReloadFailure>>>(
    node: &KongNode,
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
                if !is_explained_by_outage(node, &failure, started_at).await {
                    return Err(ReloadFailure::Sent(failure));
                }
                if signals_sent == MAX_RELOADS {
                    return Err(ReloadFailure::Sent(blame_release(failure)));
                }
                tracing::info!(%failure, "the reload waits for the database");
                wait_for_database(node).await;
                // The workers of this try may have finished starting in the meantime.
                if prove_current_state(node, wanted).await.is_ok() {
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
                wait_for_database(node).await;
            }
        }
    }
}

/// Waits until the outage ends, or until the next reload is due anyway.
async fn wait_for_database(node: &KongNode) {
    let poller = Poller::every(POLL_INTERVAL).for_at_most(RELOAD_RETRY_INTERVAL);
    while poller.pause().await.is_ok() {
        if find_outage(node).await.is_none() {
            return;
        }
    }
}

async fn is_explained_by_outage(node: &KongNode, failure: &Failure, started_at: Instant) -> bool {
    let is_kong_down = node.running_processes().is_err();
    if is_kong_down {
        return false;
    }
    look_for_outage(node).await;
    failure.code == Code::DATABASE_UNREACHABLE || node.database_outage.since(started_at).is_some()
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
