//! Binds openraft's generic types to ours: an entry holds a batch of commands, and applying it
//! returns the outcome of each.

use kctl_state::state::command::{Event, Rejection};
use serde::{Deserialize, Serialize};

pub(super) use kctl_state::record::{decode, encode};

pub use crate::batch::{CommandBatch, Commands};
pub use kctl_state::state::members::MemberAddress;

/// The result of one command.
pub type ApplyOutcome = Result<Vec<Event>, Rejection>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcomes(pub Vec<ApplyOutcome>);

openraft::declare_raft_types!(
    pub TypeConfig:
        D = CommandBatch,
        R = Outcomes,
        NodeId = u64,
        Node = MemberAddress,
);

pub(super) type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;
pub(super) type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
pub(super) type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
pub(super) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
pub(super) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;
pub(super) type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, Vec<u8>>;
