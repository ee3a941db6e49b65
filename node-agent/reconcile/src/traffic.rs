//! Turns samples of Kong's traffic into the node's report, in the [`recorder`]. The agent only
//! counts; the leader judges. The gateway makes the samples with the help of [`responses`].

mod activity;
pub mod recorder;
pub mod responses;
mod routes;
pub mod tally;
mod workers;
