//! Runs on the leader: asks the members what they have stored, and changes the consensus configuration to the decided
//! one. It also makes the changes that wait for all members: of the feature level and of the sealing key.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;

use super::{Holdings, MembershipChange, MembershipView, levels, next};
use crate::artifacts::Artifacts;
use crate::raft::Consensus;
use crate::state::members::{Member, MemberState};
use crate::vault::Vault;

/// How often members are asked: while one is joining or leaving, and otherwise.
const SOON: Duration = Duration::from_millis(500);
const IDLE: Duration = Duration::from_secs(3);

/// What each reachable member has stored; empty on a member that does not lead.
pub type HoldingsByMember = BTreeMap<u64, Holdings>;

/// Runs until it is dropped; idle while this member does not lead.
pub async fn run(
    consensus: Consensus,
    artifacts: Artifacts,
    vault: Vault,
    known: watch::Sender<HoldingsByMember>,
) {
    let mut leadership = consensus.watch_leadership();
    while leadership.wait_for(|l| l.is_leader).await.is_ok() {
        // Cancel-safe: the effect of a dropped arm shows in the configuration, which is read again.
        tokio::select! {
            () = consensus.deposed() => {}
            () = keep(&consensus, &artifacts, &vault, &known) => {}
        }
        known.send_replace(HoldingsByMember::new());
    }
}

async fn keep(
    consensus: &Consensus,
    artifacts: &Artifacts,
    vault: &Vault,
    known: &watch::Sender<HoldingsByMember>,
) {
    let mut applied = consensus.watch_applied();
    loop {
        let holdings = artifacts.holdings().await;
        known.send_if_modified(|old| {
            let changed = old.iter().map(shown).ne(holdings.iter().map(shown));
            old.clone_from(&holdings);
            changed
        });
        if let Err(fault) = levels::raise(consensus, &holdings).await {
            tracing::warn!(%fault, "cannot raise the feature level; retrying");
        }
        if let Err(fault) = vault.follow(&holdings).await {
            tracing::warn!(%fault, "cannot change the sealing key; retrying");
        }

        let wanted = consensus.with_state(|s| s.members.clone());
        if let Some(change) = with_members(consensus, &holdings, next) {
            tracing::info!(?change, "changing the membership");
            let done = match change {
                MembershipChange::AddLearner(id, address) => {
                    consensus.add_learner(id, address).await
                }
                MembershipChange::Promote(id) => consensus.promote(id).await,
                MembershipChange::HandOver(to) => consensus.hand_over(to).await,
                MembershipChange::TakeOut(id) => consensus.take_out(id).await,
            };
            if let Err(fault) = done {
                tracing::warn!(%fault, "cannot change the membership; retrying");
            }
        }
        let settled = |m: &Member| matches!(m.standing, MemberState::Voter | MemberState::Removed);
        let pause = if wanted.values().all(settled) {
            IDLE
        } else {
            SOON
        };
        // Wake early if the replicated state names other members.
        let decided = applied.wait_for(|_| consensus.with_state(|s| s.members != wanted));
        let _either = tokio::time::timeout(pause, decided).await;
    }
}

/// Runs `read` on the data that membership decisions need.
pub fn with_members<R>(
    consensus: &Consensus,
    holdings: &HoldingsByMember,
    read: impl FnOnce(MembershipView<'_>) -> R,
) -> R {
    let (wanted, level) = &consensus.with_state(|s| (s.members.clone(), s.level()));
    let me = consensus.id();
    let applied_index = consensus.applied_index();
    let actual = &consensus.members();
    read(MembershipView {
        me,
        applied_index,
        level: *level,
        wanted,
        actual,
        holdings,
    })
}

/// The part that users see. Indexes are left out because they change all the time.
fn shown((id, holdings): (&u64, &Holdings)) -> (u64, Holdings) {
    (
        *id,
        Holdings {
            applied_index: 0,
            ..holdings.clone()
        },
    )
}
