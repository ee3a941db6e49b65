//! Keeps the schemas of custom plugins in a control plane of Konnect in step with the releases of a
//! group. Only the command line calls Konnect.
//!
//! A command states its goal for each plugin. [`plan`] observes Konnect and gets the steps from
//! [`order`]. [`execute`] runs them around the command's own work, with the calls of
//! [`ControlPlane`]. Without [`settings`] for the group, only that work runs.
//!
//! All rules come from Kong's manuals, OpenAPI files and clients. Nothing was run with Konnect.
//!
//! May use: `kctl-client`, `kctl-kong-config`, `kctl-lint`, `kctl-net`, `kctl-package`,
//! `kctl-protocol`, `kctl-source`.

#![deny(clippy::print_stdout, clippy::print_stderr)]

mod address;
mod control_plane;
pub mod execute;
pub mod order;
pub mod plan;
pub mod release;
pub mod session;
pub mod settings;
mod transport;

pub use address::KonnectAddress;
pub use control_plane::{Configuration, ControlPlane, KonnectDataPlane, StoredSchema};
pub use transport::KonnectTransport;
