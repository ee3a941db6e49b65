//! Tests the HTTP side of a member over a real socket, like a browser, a script and Prometheus.

#![allow(clippy::unwrap_used)]

mod browser;
mod events;
mod fixture;
mod history;
mod metrics;
mod page;
mod rest;
mod rpc;
