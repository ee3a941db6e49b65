//! Kills, network partitions and random commands, under which the invariants of invariants.md
//! must hold.

mod apply_kills;
mod frozen_leader;
mod kills;
mod late_answers;
mod partitions;
mod removal_kills;
mod requests;
mod sequences;
