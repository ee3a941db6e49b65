//! Counts the requests that the node's Kong answers, and how many of them with 5xx, to judge the health of a wave.
//!
//! [`scrape`] and [`history`] are pure. [`meter`] reads Kong's metrics beside the agent's loop, so that nothing waits
//! for a long answer.
//!
//! The agent reads the counters once a second around a reload, and rarely otherwise. It reports the minute before the
//! reload and the time since. To keep busy nodes from sending more than idle ones, it reports only while an operation
//! concerns the node, and only when a count has grown by a quarter.

pub mod history;
pub mod meter;
pub mod scrape;
