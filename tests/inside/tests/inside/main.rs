//! The end-to-end tests that also call the code of member or agent. They are one executable,
//! because each would link both again.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod agent;
mod dashboard;
mod faults;
mod fixtures;
mod security;
mod upgrading;
