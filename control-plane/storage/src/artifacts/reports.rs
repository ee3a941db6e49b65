//! Makes this member's [`MemberReport`], and collects those of the others.
//!
//! The leader needs them to promote a learner, and for the cluster's status. On the wire, a report
//! is a `HoldingsResponse` of `PeerService`.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use kctl_net::tls::Keys;
use kctl_protocol::certificate::CertificateReport;
use kctl_protocol::digest::Digest;
use kctl_protocol::format::Format;
use kctl_protocol::proto::raft::{HoldingsRequest, HoldingsResponse};
use kctl_protocol::spec::DiskSpace;
use kctl_protocol::time::Timestamp;

use super::{ASK_TIMEOUT, Artifacts, peer};
use crate::member_report::{MemberReport, MemberReports};

/// How many missing artifacts a member names in its report.
const MAX_NAMED_MISSING: usize = 100;

/// The keys that a member reports on to the leader.
#[derive(Clone, Debug)]
pub struct MemberKeys {
    /// The member's TLS keys and certificate.
    pub keys: Keys,
    /// The public ids of its keys for encrypting the cluster's secrets.
    pub sealing_keys: Vec<String>,
}

impl Artifacts {
    /// This member's report about itself. `counts_missing` is optional, because it has to look for
    /// the file of every artifact.
    pub(super) fn report(&self, counts_missing: bool) -> HoldingsResponse {
        let (validity, renewal_failure) = self
            .member_keys
            .keys
            .report()
            .map(|report| (report.validity, report.failure))
            .unwrap_or_default();
        // Read the index first, so that the check for missing artifacts covers at least the entries
        // up to that index.
        let applied_index = self.consensus.applied_index();
        let missing = if counts_missing {
            self.store.list_missing(&self.consensus)
        } else {
            BTreeSet::new()
        };
        let disk = kctl_net::disk::measure(&self.data_dir).unwrap_or_default();
        HoldingsResponse {
            applied_index,
            artifacts_missing: u32::try_from(missing.len()).unwrap_or(u32::MAX),
            first_missing: missing
                .iter()
                .take(MAX_NAMED_MISSING)
                .map(Digest::to_string)
                .collect(),
            data_dir: disk.directory,
            free_bytes: disk.free_bytes,
            total_bytes: disk.total_bytes,
            // This field is about the member that asks, so `PeerService::holdings` sets it.
            removed: false,
            epoch: self.consensus.epoch(),
            version: env!("CARGO_PKG_VERSION").into(),
            format: Format::CURRENT.0,
            valid_from_ms: validity.from.0,
            valid_until_ms: validity.until.0,
            renewal_failure,
            clock_lead_seconds: self.consensus.now().lead_over(Timestamp::now()) / 1000,
            sealing_keys: self.member_keys.sealing_keys.clone(),
        }
    }

    /// Collects each member's report about itself, including this member's. Omits members that do
    /// not answer.
    pub async fn collect_reports(&self) -> MemberReports {
        let counts_missing = true;
        let mut answers = self.ask_peers(counts_missing).await;
        answers.push((self.consensus.id(), self.report(counts_missing)));
        answers
            .into_iter()
            .map(|(id, answer)| (id, parse_report(answer)))
            .collect()
    }

    /// Asks every other member whether this one was removed from the cluster.
    pub async fn is_removed(&self) -> bool {
        // An answer from another epoch comes from a restored copy of the cluster.
        let epoch = self.consensus.epoch();
        let counts_missing = false;
        self.ask_peers(counts_missing)
            .await
            .iter()
            .any(|(_, answer)| answer.removed && answer.epoch == epoch)
    }

    /// The answers of the other members that come in time.
    async fn ask_peers(&self, counts_missing: bool) -> Vec<(u64, HoldingsResponse)> {
        let question = HoldingsRequest {
            member: self.consensus.id(),
            artifacts: counts_missing,
        };
        let answers = self.peers().into_iter().map(|(id, member)| async move {
            let call = peer::fetch_report(&member.address.raft, &self.dialer, question);
            match tokio::time::timeout(ASK_TIMEOUT, call).await {
                Ok(Ok(answer)) => Some((id, answer)),
                _failed_or_timed_out => None,
            }
        });
        join_all(answers).await.into_iter().flatten().collect()
    }
}

fn parse_report(answer: HoldingsResponse) -> MemberReport {
    MemberReport {
        applied_index: answer.applied_index,
        artifacts_missing: answer.artifacts_missing,
        first_missing: answer
            .first_missing
            .iter()
            .filter_map(|digest| digest.parse().ok())
            .collect(),
        disk: DiskSpace::new(answer.data_dir, answer.free_bytes, answer.total_bytes),
        version: answer.version,
        format: answer.format,
        certificate: CertificateReport::from_fields(
            answer.valid_from_ms,
            answer.valid_until_ms,
            answer.renewal_failure,
        ),
        sealing_keys: answer.sealing_keys,
        clock_lead_seconds: answer.clock_lead_seconds,
    }
}
