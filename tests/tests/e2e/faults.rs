//! Kills, power cuts, network partitions and random commands, under which the invariants of
//! ARCHITECTURE.md must hold.

mod crash_points;
mod frozen_leader;
mod kills;
mod linearizability;
mod partitions;
mod power_cut;
mod removal_kills;
mod sequences;
