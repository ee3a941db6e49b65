//! Plans and judges a *rehearsal*, which sends the same requests through the former and the new
//! release of a plugin. Pure; the agent's `gateway/scratch/rehearsal.rs` runs the Kongs.
//!
//! | Module | Job |
//! |---|---|
//! | [`planner`] | Chooses routes and requests from Kong's entities |
//! | [`plan`] | Its result: a declarative configuration, and the requests |
//! | [`run`] | What one Kong did with these requests |
//! | [`compare`] | Turns the runs of both releases into a report |
//! | [`route_table`] | Attributes real requests to routes, with the planner's model of them |
#![deny(clippy::disallowed_methods)]

pub mod compare;
pub mod entities;
mod matching;
pub mod plan;
pub mod planner;
pub mod route_table;
pub mod run;
