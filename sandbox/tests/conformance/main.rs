//! Compares the stand-in with the behaviour of a real Kong 3.9.1.
//!
//! Each file is one scenario: commands, exit codes, texts and states of a real Kong, with a DB-less
//! node or with nodes on one database. With `KONG_GOLDEN` set to a directory of recordings,
//! `transcripts` compares the recorded texts too.

// Tests may panic, and so may their helpers outside of #[test] functions.
#![allow(clippy::unwrap_used)]

mod node;
#[path = "../../../tests/src/skip.rs"]
mod skip;
#[allow(dead_code, reason = "shared with the end-to-end tests")]
#[path = "../../../tests/src/wait.rs"]
mod wait;

mod add_plugin;
mod admin_api;
mod admin_errors;
mod after_failure;
mod broken_plugins;
mod drain;
mod hybrid;
mod in_use;
mod late_failures;
mod lifecycle;
mod lua_environment;
mod metrics;
mod migrations;
mod plugins_crud;
mod prefix_writes;
mod preflight;
mod readiness;
mod recorded;
mod removal;
mod root;
mod scenarios;
mod schema_change;
mod transcripts;
mod two_nodes;
mod version;
