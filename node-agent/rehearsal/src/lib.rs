//! Plans and judges a *rehearsal*, which sends the same requests through the former and the new
//! releases or configurations of plugins. The crate is pure; the agent starts the Kongs and sends
//! the requests.
//!
//! | Module | Job |
//! |---|---|
//! | [`planner`] | Chooses routes and requests from Kong's entities |
//! | [`plan`] | Its result: a declarative configuration, and the requests |
//! | [`run`] | What one Kong did with these requests |
//! | [`outputs`] | The side effects of plugins, such as calls to services and log lines |
//! | [`stubs`] | What the upstream and the services of plugins answer |
//! | [`explore`] | Varies the requests and the stubs' answers, guided by what the plugin read and ran |
//! | `details` | Splits the results of a run into values that can be compared one by one |
//! | [`compare`] | Turns the runs before and after the change into a report |
//! | [`behaviour`] | Saves a run as a file, and compares a later run with it |
//!
//! May use: `kctl-protocol`, `kctl-kong-config`, `kctl-package`, `kctl-router`.
#![deny(clippy::disallowed_methods)]

pub mod behaviour;
pub mod compare;
mod details;
pub mod explore;
pub mod outputs;
pub mod plan;
pub mod planner;
pub mod run;
pub mod stubs;
