//! The black-box tests: they start real processes, and use them only from outside. They link
//! neither member nor agent, so an edit there does not compile them again. A test that needs the
//! code of these belongs in `tests/inside`.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod cli;
mod crate_layers;
mod dashboard;
mod faults;
mod history;
mod kong_setups;
mod manual;
mod members;
mod nodes;
mod plugin_config;
mod plugins;
mod removal;
mod rollout;
mod security;
mod setup;
mod traffic;
mod upgrading;
mod without_cluster;
