//! Counts the requests that the node's Kong answers, and how many of them with 5xx, to judge the health of a wave.
//!
//! [`scrape`] and [`history`] are pure. [`meter`] reads Kong's metrics beside the agent's loop, so that nothing waits
//! for a long answer.

pub mod history;
pub mod meter;
pub mod scrape;
