//! The Raft role and the state of a control-plane member, as the API's views name them.

use crate::word_enum;

word_enum! {
    pub enum MemberRole {
        Voter = "voter",
        Learner = "learner",
        /// Accepted, but not in the consensus configuration yet.
        Joining = "joining",
        Leaving = "leaving",
    }
}

word_enum! {
    pub enum MemberState {
        Leader = "leader",
        Follower = "follower",
        Candidate = "candidate",
        Unreachable = "unreachable",
        Unknown = "unknown",
    }
}
