//! Asks the configured members to accept this one, until it belongs to a cluster.

use std::time::Duration;

use kctl_net::network::Dialer;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::JoinRequest;
use kctl_protocol::proto::v1::cluster_service_client::ClusterServiceClient;
use kctl_raft::{Consensus, PEER_TIMEOUTS};

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Rejections that a retry cannot fix.
const PERMANENT_REJECTIONS: &[Code] = &[
    Code::MEMBER_ID_REUSED,
    Code::MEMBER_ADDRESS_IN_USE,
    Code::FORMAT_MISMATCH,
    Code::SEALING_KEY_WRONG,
];

/// Asks until this member belongs to a cluster, and then idles. `own_url` is its own gRPC URL,
/// `members` are those of the members to ask. Without any, it waits until a person runs
/// `kctl cluster join`.
///
/// # Errors
/// A rejection with a code in `PERMANENT_REJECTIONS`.
pub(crate) async fn run(
    consensus: Consensus,
    own_url: String,
    members: Vec<String>,
    dialer: Dialer,
) -> Result<(), Fault> {
    let mut attempt = 0;
    let mut leader_hint = None;
    while consensus.is_waiting_to_join() && !members.is_empty() {
        // Ask the leader if the last member named it, otherwise the members in turn.
        let url = leader_hint
            .take()
            .unwrap_or_else(|| members[attempt % members.len()].clone());
        attempt += 1;

        let request = JoinRequest {
            address: own_url.clone(),
            ..JoinRequest::default()
        };
        let call = async {
            let mut client = ClusterServiceClient::new(dialer.channel(&url, PEER_TIMEOUTS)?);
            client.join(request).await.map(drop).map_err(|status| {
                let (fault, leader) = Fault::from_status(&status);
                leader_hint = leader.filter(|leader| *leader != url);
                fault
            })
        };
        match call.await {
            Ok(()) => tracing::info!(%url, "the cluster accepted this member"),
            Err(fault) if PERMANENT_REJECTIONS.contains(&fault.code) => return Err(fault),
            Err(fault) => {
                tracing::info!(
                    %url,
                    %fault,
                    "the cluster has not accepted this member yet; retrying"
                )
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }

    // A task that returned would stop the member.
    std::future::pending().await
}
