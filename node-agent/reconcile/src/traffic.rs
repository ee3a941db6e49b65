//! Turns samples of Kong's traffic into the node's report. [`recorder`] is the entry; the other
//! modules are its parts. The agent only counts; the leader judges.

mod activity;
pub mod recorder;
pub mod responses;
mod routes;
pub mod tally;
mod workers;
