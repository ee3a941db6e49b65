//! Asks the configured members to accept this one, until it belongs to a cluster.

use std::time::Duration;

use kctl_net::network::Dialer;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::JoinRequest;
use kctl_shared::proto::v1::cluster_service_client::ClusterServiceClient;

use crate::raft::{Consensus, PEER_TIMEOUTS};

const PAUSE: Duration = Duration::from_secs(1);
/// Rejections that a retry cannot fix.
const FINAL: &[Code] = &[
    Code::MEMBER_ID_REUSED,
    Code::MEMBER_ADDRESS_IN_USE,
    Code::FEATURE_LEVEL,
    Code::SEALING_KEY_WRONG,
];

/// Asks until this member belongs to a cluster, and then idles. `me` is its own gRPC URL, `members` are those of
/// the members to ask. Without any, it waits until a person runs `kctl cluster join`.
///
/// # Errors
/// A rejection with a code in `FINAL`.
pub async fn run(
    consensus: Consensus,
    me: String,
    members: Vec<String>,
    dialer: Dialer,
) -> Result<(), Fault> {
    let mut turn = 0;
    let mut hint = None;
    while consensus.is_waiting() && !members.is_empty() {
        let url = hint
            .take()
            .unwrap_or_else(|| members[turn % members.len()].clone());
        turn += 1;

        let request = JoinRequest {
            address: me.clone(),
            ..JoinRequest::default()
        };
        let asked = async {
            let mut client = ClusterServiceClient::new(dialer.channel(&url, PEER_TIMEOUTS)?);
            client.join(request).await.map(drop).map_err(|s| {
                let (fault, leader) = Fault::from_status(&s);
                hint = leader.filter(|l| *l != url);
                fault
            })
        };
        match asked.await {
            Ok(()) => tracing::info!(%url, "the cluster accepted this member"),
            Err(fault) if FINAL.contains(&fault.code) => return Err(fault),
            Err(fault) => {
                tracing::info!(%url, %fault, "the cluster has not accepted this member yet; retrying")
            }
        }
        tokio::time::sleep(PAUSE).await;
    }

    std::future::pending().await
}
