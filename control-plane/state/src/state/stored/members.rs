//! The members of the control plane: their addresses, and whether they join, vote or leave.
//!
//! [`crate::state::members`] has the rules that change this data.

use serde::{Deserialize, Serialize};

/// The URLs of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberAddress {
    pub raft: String,
    pub grpc: String,
    pub http: String,
    /// Set for the first members of a cluster. Raft's first entry has no time, so this mark
    /// postpones their audit record until the first command. A cluster that is older than this
    /// field wrote that record at once, with the time 0, and must replay its log the same way.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub founding: bool,
}

impl MemberAddress {
    /// The same addresses with TLS.
    #[must_use]
    pub fn encrypted(self) -> Self {
        let encrypt = |url: String| match url.strip_prefix("http://") {
            Some(rest) => format!("https://{rest}"),
            None => url,
        };
        Self {
            raft: encrypt(self.raft),
            grpc: encrypt(self.grpc),
            http: encrypt(self.http),
            founding: self.founding,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub address: MemberAddress,
    /// Whether the member is joining, voting, leaving or removed.
    pub standing: MemberState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberState {
    /// Admitted; becomes a voter once it has the log and the artifacts.
    Joining,
    Voter,
    /// Is being removed.
    Leaving,
    /// Permanently removed.
    Removed,
}

impl Member {
    /// Whether the member should be in the consensus configuration.
    pub fn is_wanted(&self) -> bool {
        matches!(self.standing, MemberState::Joining | MemberState::Voter)
    }
}
