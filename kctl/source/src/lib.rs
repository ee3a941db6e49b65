//! Turns the paths, URLs and names of rocks in a command into packed plugins.
//!
//! 1. [`FetchedSources::new`] puts the sources of a [`Request`] on disk (`fetch`, `rocks`,
//!    `download`).
//! 2. [`FetchedSources::each_plugin`] makes one [`Source`] for each plugin (`plugins`).
//! 3. [`FetchedSources::add_dependencies`] adds the rocks that the [`Destination`] lacks
//!    (`dependencies`).
//! 4. [`Source::pack`] makes the package.
//!
//! The crate knows neither the command line nor the terminal, and runs no Lua: its caller is the
//! [`Host`]. Each source is read once, however many steps look at it.

#![deny(clippy::print_stdout, clippy::print_stderr)]

mod build;
mod bundled;
mod dependencies;
mod download;
mod fetch;
mod origins;
mod plugins;
mod reference;
mod releases;
mod request;
mod rocks;
mod source;

use kctl_package::Evaluator;
use kctl_shared::fault::Fault;

pub use dependencies::{Destination, Resolution};
pub use fetch::{FetchError, FetchedSources};
pub use origins::find_installed;
pub use reference::Reference;
pub use request::{Options, PluginChoice, Request};
pub use rocks::{Config, Offer, PUBLIC_SERVER, Rock, Server, Servers, describe, is_rockspec};
pub use source::Source;

/// The program that uses this crate.
pub trait Host: std::fmt::Debug {
    /// Runs rockspecs.
    fn lua(&self) -> &dyn Evaluator;

    /// # Errors
    /// `CONFIG_INVALID`.
    fn config(&self) -> Result<Config, Fault>;

    /// Reports that a download begins.
    fn report_download(&self, url: &str);

    /// Warns of a server or file that the command does without.
    fn report_skipped(&self, what: &str);
}
