//! Detects that this member was removed from the cluster, and stops it. Otherwise it would ask for
//! votes forever.
//!
//! A removed member may never receive the entry that removes it, and may still trust its former
//! leader. So a member that does not lead and has applied nothing new for a while asks the other
//! members. Their answer is final, because a removed id is never used again.

use std::time::Duration;

use kctl_protocol::fault::Fault;
use kctl_raft::Consensus;
use kctl_state::state::members::MemberState;
use kctl_storage::artifacts::Artifacts;

/// Longer than an election takes. Asking is cheap.
const ASK_AFTER_SILENCE: Duration = Duration::from_secs(3);

/// Runs until it is dropped.
///
/// # Errors
/// `MEMBER_REMOVED`.
pub(crate) async fn watch(consensus: Consensus, artifacts: Artifacts) -> Result<(), Fault> {
    let mut leadership = consensus.watch_leadership();
    let mut applied = consensus.watch_applied();
    loop {
        applied.mark_unchanged();
        let me = consensus.id();
        let own_state = consensus.with_state(|state| state.members.get(&me).map(|m| m.standing));
        if own_state == Some(MemberState::Removed) {
            return Err(consensus.mark_removed());
        }
        let is_leader = leadership.borrow_and_update().is_leader;
        tokio::select! {
            changed = leadership.changed() => if changed.is_err() { return Ok(()) },
            changed = applied.changed() => if changed.is_err() { return Ok(()) },
            () = tokio::time::sleep(ASK_AFTER_SILENCE), if !is_leader => {
                // The artifact store has the connections to the other members, so it asks them.
                if artifacts.is_removed().await {
                    return Err(consensus.mark_removed());
                }
            }
        }
    }
}
