//! Creates the Raft store of a member that is restored from a backup. The member starts with the
//! given state, as if it had received it in a snapshot.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_state::state::ClusterState;
use openraft::Membership;
use openraft::vote::leader_id_adv::LeaderId;

use crate::disk::{Disk, SledDisk};
use crate::log;
use crate::machine::StateMachine;
use crate::types::{LogId, MemberAddress, SnapshotMeta, StoredMembership, Vote};

/// Elections start after this term. All members must be seeded with the same term, or their logs
/// would differ.
const TERM: u64 = 1;

fn seeding_fault(error: impl std::fmt::Display) -> Fault {
    crate::internal_fault("seeding a store", error)
}

/// Creates the store of member `id` in an empty directory. All `members` are voters.
///
/// # Errors
/// `CONFIG_INVALID` without members; otherwise those of [`crate::Consensus::open`].
pub fn seed(
    data_dir: &Path,
    id: u64,
    members: &BTreeMap<u64, MemberAddress>,
    index: u64,
    state: &ClusterState,
) -> Result<(), Fault> {
    // A log id names a leader. The lowest id stands in, so that all members write the same one.
    let first_member = *members
        .keys()
        .next()
        .ok_or_else(|| Fault::new(Code::CONFIG_INVALID, "the list of members is empty"))?;
    let log_id = LogId::new(
        LeaderId {
            term: TERM,
            node_id: first_member,
        },
        index,
    );
    let voters = vec![members.keys().copied().collect()];
    let membership = Membership::new(voters, members.clone()).map_err(seeding_fault)?;
    let last_membership = StoredMembership::new(Some(log_id), membership);
    let meta = SnapshotMeta {
        last_log_id: Some(log_id),
        last_membership,
    };

    let log_dir = data_dir.join(crate::LOG_DIR);
    let state_dir = data_dir.join(crate::STATE_DIR);
    let state_disk: Arc<dyn Disk> = Arc::new(SledDisk::open(&state_dir)?);
    crate::claim_store(&*state_disk, &state_dir, id)?;
    let body = state.encoded().map_err(seeding_fault)?;
    StateMachine::open(&state_dir, state_disk)?
        .save_snapshot(&meta, &body)
        .map_err(seeding_fault)?;

    // The log is empty, and counts as purged up to the snapshot.
    let records =
        log::initial_records(log_id, Vote::new(TERM, first_member)).map_err(seeding_fault)?;
    SledDisk::open(&log_dir)?
        .write(records)
        .map_err(seeding_fault)
}
