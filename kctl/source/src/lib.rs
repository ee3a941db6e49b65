//! Turns the paths, URLs and names of rocks in a command into packed plugins.
//!
//! ```text
//! Request ─▶ fetch: files on disk ─▶ plugins: one Source each ─▶ dependencies: adds their rocks ─▶ Source::pack
//!               └─ rocks, download                                   └─ Destination: the Kongs, the installed plugins
//! ```
//!
//! The crate knows neither the command line nor the terminal, and runs no Lua: its caller is the [`Host`]. Each source is read once,
//! however many steps look at it.

#![deny(clippy::print_stdout, clippy::print_stderr)]

mod build;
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
pub use fetch::{FetchError, Fetched};
pub use origins::find_installed;
pub use reference::Reference;
pub use request::{Options, PluginChoice, Request};
pub use rocks::{Config, Offer, PUBLIC, Rock, Server, Servers, describe, is_rockspec};
pub use source::Source;

/// The program that uses this crate.
pub trait Host: std::fmt::Debug {
    /// Runs rockspecs.
    fn lua(&self) -> &dyn Evaluator;

    /// # Errors
    /// `CONFIG_INVALID`.
    fn config(&self) -> Result<Config, Fault>;

    /// Reports that a download begins.
    fn fetching(&self, url: &str);

    /// Warns of a server or file that the command does without.
    fn skipped(&self, what: &str);
}
