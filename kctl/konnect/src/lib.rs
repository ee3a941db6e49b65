//! Keeps the schemas of custom plugins in a control plane of Konnect: [`ControlPlane`] makes the
//! calls, and [`order`] decides when they are safe.
//!
//! All rules come from Kong's manuals, OpenAPI files and clients. Nothing was run with Konnect.
//!
//! May use: `kctl-protocol`, `kctl-net`.

#![deny(clippy::print_stdout, clippy::print_stderr)]

mod address;
mod control_plane;
pub mod order;
mod transport;

pub use address::Address;
pub use control_plane::{Configuration, ControlPlane, DataPlane, StoredSchema};
pub use transport::Transport;
