//! Turns samples of Kong's traffic into the node's report, in the [`recorder`]. The agent only
//! counts; the leader judges. The Kong adapter takes the samples, and uses [`responses`] for that.

mod activity;
pub mod recorder;
pub mod responses;
mod routes;
pub mod tally;
mod workers;
