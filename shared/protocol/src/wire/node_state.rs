//! The overall state of a node as the API's views name it, and the requests that change it.

use crate::open_enum::open_enum;
use crate::word_enum;

open_enum! {
    /// A hold or a decommission shows only while the node's agent is live.
    pub enum NodeState {
        Live = "Live",
        /// Its agent missed heartbeats.
        Suspect = "Suspect",
        /// Its agent no longer reports.
        Lost = "Lost",
        /// No report since the present leader took over.
        Unknown = "Unknown",
        Held = "Held",
        /// Held, and taken out of its load balancer.
        Draining = "Draining",
        /// Being decommissioned.
        Leaving = "Leaving",
        /// The control plane rejects its agent.
        Refused = "Refused",
        /// Its agent's state was restored from an older copy.
        Quarantined = "Quarantined",
    }
}

word_enum! {
    /// A request to hold or release a node or group. Only a node can be drained.
    pub enum HoldChange {
        Hold = "hold",
        Drain = "drain",
        Unhold = "unhold",
    }
}
