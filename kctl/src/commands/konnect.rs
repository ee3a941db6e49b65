//! Makes Konnect's schemas follow the releases of a group. Only the command line calls Konnect.
//!
//! A command states its goal for each plugin ([`hooks`], [`undo`]). [`plan`] observes Konnect
//! and gets the steps from [`kctl_konnect::order`]. [`execute`] runs them around the command's own
//! work. Without [`settings`] for the group, only that work runs.

pub mod doctor;
mod execute;
pub mod hooks;
mod plan;
mod release;
mod session;
pub mod settings;
pub mod undo;

pub use plan::KonnectPlan;
