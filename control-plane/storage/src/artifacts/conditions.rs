//! Names the releases and saved configurations whose files all members have lost.

use std::collections::BTreeSet;

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::Condition;
use kctl_protocol::spec::Failure;
use kctl_state::state::ClusterState;
use kctl_state::state::model::Release;

use crate::member_report::MemberReports;

/// A problem in the cluster's status for each lost artifact.
pub fn find_all(state: &ClusterState, reports: &MemberReports) -> Vec<Condition> {
    let mut conditions = Vec::new();
    for digest in find_lost(state, reports) {
        conditions.push(Failure::from(describe_loss(state, &digest)).into());
    }
    conditions
}

/// The artifacts that every answering member lacks. A member fetches any other by itself. A report
/// names only the first missing ones, so after a large loss this finds only some.
fn find_lost(state: &ClusterState, reports: &MemberReports) -> BTreeSet<Digest> {
    let missing_everywhere = reports
        .values()
        .map(|report| report.first_missing.clone())
        .reduce(|one, other| &one & &other)
        .unwrap_or_default();
    // This is the usual case, which should not have to list all artifacts of the state.
    if missing_everywhere.is_empty() {
        return missing_everywhere;
    }
    // The reports may still name releases that have been deleted on purpose since.
    &missing_everywhere & &state.artifacts()
}

pub(super) fn describe_loss(state: &ClusterState, digest: &Digest) -> Fault {
    let Some(Release {
        plugin, version, ..
    }) = state.releases.get(digest)
    else {
        let what = if state.sealed_artifacts().contains(digest) {
            "the saved plugin configurations "
        } else {
            ""
        };
        let message = format!("no reachable member has {what}{digest}");
        return Fault::new(Code::ARTIFACT_NOT_FOUND, message).hint("kctl cluster status");
    };
    let message = format!("no reachable member has the files of {plugin} {version} ({digest})");
    Fault::new(Code::ARTIFACT_NOT_FOUND, message).hint(format!(
        "start the members that are down, install it again from its sources, or give it up: \
         kctl plugin prune {plugin}@{version}"
    ))
}
