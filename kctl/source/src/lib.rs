//! Turns the paths, URLs and names of rocks in a command into packed plugins.
//!
//! 1. [`FetchedSources::new`] puts the sources of a [`FetchRequest`] on disk (`fetch`, `rocks`,
//!    `download`).
//! 2. [`FetchedSources::each_plugin`] makes one [`PluginSource`] for each plugin (`plugins`).
//! 3. [`FetchedSources::add_dependencies`] adds the rocks that the [`DependencyTarget`] lacks
//!    (`dependencies`).
//! 4. [`PluginSource::pack`] makes the package.
//!
//! Rocks, rockspecs, manifests and namespaces (`USER/NAME`) are those of LuaRocks. A library is a
//! rock without a plugin. A bundle is what `kctl plugin bundle` writes: an archive of rocks with
//! their lock file. The origin of an installed rock is the server that it came from.
//!
//! The crate knows neither the command line nor the terminal, and runs no Lua: its caller is the
//! [`SourceHost`]. Each source is read once, however many steps look at it.
//!
//! May use: `kctl-protocol`, `kctl-package`, `kctl-rocks`, `kctl-net`.

#![deny(clippy::print_stdout, clippy::print_stderr)]

mod build;
mod bundled;
mod dependencies;
mod download;
mod fetch;
mod host;
mod origins;
mod plugins;
mod reference;
mod releases;
mod request;
mod rocks;
mod source;

pub use dependencies::{DependencyTarget, Resolution};
pub use download::proxy::from_environment as read_proxies;
pub use fetch::{FetchError, FetchedSources};
pub use host::{RocksSettings, SourceHost};
pub use origins::find_installed;
pub use reference::SourceReference;
pub use request::{FetchRequest, PluginChoice, SourceOptions};
pub use rocks::{Offer, PUBLIC_SERVER, Rock, RocksServer, Servers, describe};
pub use source::PluginSource;
