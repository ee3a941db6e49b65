//! Changes plugin configurations, alone or together with releases.
//!
//! [`files`] reads decK files, and [`plugins`] finds the releases that they ask for. [`plan`]
//! compares both with the group, and [`report`] shows the differences. [`apply`] makes them come
//! true. Each write of configurations goes through [`change`].
//!
//! May use: `kctl-client`, `kctl-install`, `kctl-kong-config`, `kctl-konnect`, `kctl-lint`,
//! `kctl-net`, `kctl-package`, `kctl-protocol`, `kctl-rocks`, `kctl-source`, `kctl-state`.

pub mod apply;
pub mod args;
pub mod change;
pub mod environment;
pub mod files;
pub mod follow;
pub mod inline_json;
pub mod plan;
mod plugin_diff;
pub mod plugins;
pub mod problem;
pub mod rehearsal;
pub mod report;
pub mod saved_plan;
