//! A model of Kong's routers: which route gets a request, and which plugins run there. The crate is
//! pure; the agent reads Kong's entities for it.
//!
//! | Module | Job |
//! |---|---|
//! | [`entities`] | Reads Kong's routes, consumers and plugin configurations |
//! | [`matching`] | Tests whether one route matches a request, and invents requests that match |
//! | [`route_table`] | Attributes logged requests to routes, for the checks on traffic |
//!
//! May use: `kctl-protocol`, `kctl-kong-config`.
#![deny(clippy::disallowed_methods)]

pub mod entities;
pub mod matching;
pub mod route_table;
