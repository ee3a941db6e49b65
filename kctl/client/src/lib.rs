//! What all commands of kctl share: the [`Client`] that calls the leader, the options that changes
//! have in common, the output, the progress of operations, and how a command fails.
//!
//! May use: `kctl-conf-editor`, `kctl-kong`, `kctl-lint`, `kctl-net`, `kctl-package`,
//! `kctl-protocol`, `kctl-source`, `kctl-state`.

pub mod client;
pub mod command_effect;
pub mod complete;
pub mod confirmation;
pub mod context;
pub mod context_choice;
pub mod fail;
pub mod file;
pub mod global_flags;
pub mod names;
pub mod options;
pub mod output;
pub mod paths;
pub mod progress;
pub mod query;
pub mod release;
pub mod request;

pub use client::Client;
pub use fail::{CliError, CommandOutcome};

use output::Printer;

/// What every command gets.
#[derive(Debug)]
pub struct CommandContext {
    pub client: Client,
    pub printer: Printer,
}
