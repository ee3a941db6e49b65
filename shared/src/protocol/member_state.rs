//! The words that sum up a member in views.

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
