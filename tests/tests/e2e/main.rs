//! The tests that run real processes. They are one executable, because each would link the whole
//! product again.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod agent;
mod cli;
mod crate_layers;
mod dashboard;
mod faults;
mod fixtures;
mod kong_setups;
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
