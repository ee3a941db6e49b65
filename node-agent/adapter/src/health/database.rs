//! Detects an outage of Kong's database.

use kctl_kong::admin_api::AdminApi;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use super::unless_unresponsive;
use crate::node::KongNode;

/// Asks Kong whether it reaches its database, and updates the known outage with the
/// answer. If Kong does not answer, that counts as no outage.
pub(crate) async fn find_outage(node: &KongNode) -> Option<Failure> {
    if let Some(outage) = find_outage_while_starting(node).await {
        return Some(outage);
    }
    // The API client records an outage that it meets, so only its end is recorded here.
    if let Some(api) = any_api(node)
        && let Err(failure) = api.check_database().await
        && failure.code == Code::DATABASE_UNREACHABLE
    {
        return Some(failure);
    }
    node.database_outage.end();
    None
}

/// While workers are starting, connects to the database directly to see whether it hangs. Kong
/// cannot be asked then: starting workers wait for the database, and answer nothing.
pub(crate) async fn find_outage_while_starting(node: &KongNode) -> Option<Failure> {
    if node.running_processes().ok()?.starting == 0 {
        return None;
    }
    any_api(node)?.find_hanging_database().await
}

fn any_api(node: &KongNode) -> Option<AdminApi> {
    let prepared = node.read_prepared_cached().ok()?;
    node.status_or_admin_api(&prepared)
}

/// As [`find_outage`], but asks only if an outage is known.
pub(crate) async fn recheck_known_outage(node: &KongNode) -> Option<Failure> {
    match node.database_outage.ongoing() {
        Some(_) => find_outage(node).await,
        None => None,
    }
}

/// Records an outage, if there is one. Does not wait for workers that crash or hang.
pub(crate) async fn look_for_outage(node: &KongNode) {
    if let Ok(prepared) = node.read_prepared_cached() {
        unless_unresponsive(node, &prepared, find_outage(node)).await;
    }
}
