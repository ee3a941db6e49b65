//! A member's report about itself. The leader collects them to decide who may vote, and for
//! the cluster's status. Members of another format report too.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::certificate::CertificateReport;
use kctl_protocol::digest::Digest;
use kctl_protocol::spec::DiskSpace;

/// What a member has stored, by its last report to the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberReport {
    pub applied_index: u64,
    /// Number of artifacts that the replicated state names, and the member lacks.
    pub artifacts_missing: u32,
    /// The first few of them.
    pub first_missing: BTreeSet<Digest>,
    pub disk: Option<DiskSpace>,
    /// The version of kctl, and its format.
    pub version: String,
    pub format: u32,
    pub certificate: Option<CertificateReport>,
    /// Public ids of the keys in its `sealing_key_file`, which encrypt the cluster's secrets.
    pub sealing_keys: Vec<String>,
    /// How far the cluster's clock is ahead of its wall clock.
    pub clock_lead_seconds: i64,
}

/// The reports of the members that answered, by member id.
pub type MemberReports = BTreeMap<u64, MemberReport>;
