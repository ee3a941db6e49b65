//! A member's report about itself. The leader collects them to decide who may vote, and which
//! feature level the cluster may use: the newest format of the log that all members know.

use std::collections::{BTreeMap, BTreeSet};

use kctl_net::network::Dialer;
use kctl_protocol::certificate::CertificateReport;
use kctl_protocol::digest::Digest;
use kctl_protocol::level::FeatureLevel;
use kctl_protocol::proto::v1::WhoAmIRequest;
use kctl_protocol::proto::v1::auth_service_client::AuthServiceClient;
use kctl_protocol::spec::DiskSpace;
use kctl_raft::PEER_TIMEOUTS;

/// What a member has stored, by its last report to the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberReport {
    pub applied_index: u64,
    /// Number of artifacts that the replicated state names, and the member lacks.
    pub artifacts_missing: u32,
    /// The first few of them.
    pub first_missing: BTreeSet<Digest>,
    pub disk: Option<DiskSpace>,
    /// The version of kctl, and the highest feature level that it supports.
    pub version: String,
    pub level: FeatureLevel,
    pub certificate: Option<CertificateReport>,
    /// Public ids of the keys in its `sealing_key_file`, which encrypt the cluster's secrets.
    pub sealing_keys: Vec<String>,
}

/// The reports of the members that answered, by member id.
pub type MemberReports = BTreeMap<u64, MemberReport>;

/// The version of the members that report none.
pub const UNREPORTED_VERSION: &str = "0.1.0";

/// Finds the level of a member that is too old to report one. Of the two builds of 0.1.0, only the
/// second, of level 2, has `AuthService`. Returns `None` if the call fails for another reason.
pub async fn probe_level(dialer: &Dialer, url: &str) -> Option<FeatureLevel> {
    let mut client = AuthServiceClient::new(dialer.channel(url, PEER_TIMEOUTS).ok()?);
    match client.who_am_i(WhoAmIRequest {}).await {
        Ok(_) => Some(FeatureLevel::TWO),
        Err(status) => (status.code() == tonic::Code::Unimplemented).then_some(FeatureLevel::ONE),
    }
}
