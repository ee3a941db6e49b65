//! The formats and rules of LuaRocks: versions, manifests, and the choice of one version for each
//! rock.
//!
//! The crate is pure. `kctl-source` talks to the servers.
//!
//! May use: `kctl-protocol`, `kctl-package`.

#![deny(clippy::disallowed_methods)]

pub mod bundle;
mod lock;
mod manifest;
mod provided;
mod requirement;
mod solve;
mod version;

pub use lock::{Lock, LockedDownload, LockedRock, LockedSource};
pub use manifest::{MANIFESTS, MAX_MANIFEST, RockFile, ServerManifest};
pub use provided::{Provided, Provider, RocksOfKong};
pub use requirement::{Requirement, full_name, is_full_name, is_name, split_name};
pub use solve::{Knowledge, NeededRock, NoSolution, RootPlugin, Solution, SolverStep, solve};
pub use version::RockVersion;
