//! Crashes and power cuts at chosen points of the agent and of Raft, under which the invariants of
//! invariants.md must hold.

mod busy_members;
mod crash_points;
mod linearizability;
mod power_cut;
