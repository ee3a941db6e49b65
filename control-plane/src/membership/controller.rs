//! The leader's loop that makes Raft's configuration match the wanted members.
//!
//! Each round asks the members for their reports (applied index, missing artifacts, version and
//! keys), and makes at most one change. It also changes the sealing key, because that waits
//! for reports from all members.

use std::time::Duration;

use kctl_raft::Consensus;
use kctl_state::state::members::MemberState;
use kctl_storage::artifacts::Artifacts;
use kctl_storage::member_report::{MemberReport, MemberReports};
use kctl_storage::vault::Vault;
use tokio::sync::watch;

use super::{MembershipChange, MembershipView, next_change};

/// How often members are asked: while one is joining or leaving, and otherwise.
const CHANGING_INTERVAL: Duration = Duration::from_millis(500);
const IDLE_INTERVAL: Duration = Duration::from_secs(3);

/// Runs until it is dropped. While this member does not lead, it is idle and `sender` is
/// empty.
pub(crate) async fn run(
    consensus: Consensus,
    artifacts: Artifacts,
    vault: Vault,
    sender: watch::Sender<MemberReports>,
) {
    let mut leadership = consensus.watch_leadership();
    while leadership.wait_for(|l| l.is_leader).await.is_ok() {
        // `reconcile` may be cancelled at any point, because every round starts from Raft's present
        // configuration.
        tokio::select! {
            () = consensus.wait_until_deposed() => {}
            () = reconcile(&consensus, &artifacts, &vault, &sender) => {}
        }
        sender.send_replace(MemberReports::new());
    }
}

/// Runs rounds until it is cancelled.
async fn reconcile(
    consensus: &Consensus,
    artifacts: &Artifacts,
    vault: &Vault,
    sender: &watch::Sender<MemberReports>,
) {
    let mut applied = consensus.watch_applied();
    loop {
        let reports = artifacts.collect_reports().await;
        publish_reports(sender, &reports);
        if let Err(fault) = vault.rotate_key_if_due(&reports).await {
            tracing::warn!(%fault, "cannot change the sealing key; retrying");
        }

        let wanted = consensus.with_state(|state| state.members.clone());
        if let Some(change) = with_members(consensus, &reports, next_change) {
            apply_change(consensus, change).await;
        }

        // In any other state, a member is still joining or leaving.
        let is_settled = wanted
            .values()
            .all(|member| matches!(member.standing, MemberState::Voter | MemberState::Removed));
        let pause = if is_settled {
            IDLE_INTERVAL
        } else {
            CHANGING_INTERVAL
        };
        // Wake early if the replicated state names other members.
        let members_changed =
            applied.wait_for(|_| consensus.with_state(|state| state.members != wanted));
        let _ = tokio::time::timeout(pause, members_changed).await;
    }
}

/// Stores the reports, but wakes watchers only if more than an index has changed.
fn publish_reports(sender: &watch::Sender<MemberReports>, reports: &MemberReports) {
    sender.send_if_modified(|old| {
        let changed = old
            .iter()
            .map(without_index)
            .ne(reports.iter().map(without_index));
        old.clone_from(reports);
        changed
    });
}

/// Only logs a failure, because the next round finds the same change due.
async fn apply_change(consensus: &Consensus, change: MembershipChange) {
    tracing::info!(?change, "changing the membership");
    let result = match change {
        MembershipChange::AddLearner(id, address) => consensus.add_learner(id, address).await,
        MembershipChange::Promote(id) => consensus.promote(id).await,
        MembershipChange::HandOver(to) => consensus.transfer_leadership(to).await,
        MembershipChange::TakeOut(id) => consensus.remove_member(id).await,
    };
    if let Err(fault) = result {
        tracing::warn!(%fault, "cannot change the membership; retrying");
    }
}

/// Runs `read` on the data that membership decisions need.
pub fn with_members<R>(
    consensus: &Consensus,
    reports: &MemberReports,
    read: impl FnOnce(MembershipView<'_>) -> R,
) -> R {
    let wanted = &consensus.with_state(|state| state.members.clone());
    let me = consensus.id();
    let applied_index = consensus.applied_index();
    let actual = &consensus.members();
    read(MembershipView {
        me,
        applied_index,
        wanted,
        actual,
        reports,
    })
}

/// A member's report without its applied index, which changes with every log entry.
fn without_index((id, report): (&u64, &MemberReport)) -> (u64, MemberReport) {
    let report = MemberReport {
        applied_index: 0,
        ..report.clone()
    };
    (*id, report)
}
