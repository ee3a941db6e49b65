//! The declarative configuration of a Kong without a database. The file belongs to its owner; kctl
//! changes only its own entries in it. The exception is a rollback, which also reverts the owner's
//! edits that the former release would reject.
//!
//! - [`document`] parses the file, and remembers where each value is in the text.
//! - [`entities`] flattens its nested entities into one list.
//! - [`edit`] decides which entries change, [`splice`] patches the text, and [`edit`] parses the
//!   result again to verify it.
//! - [`running`] finds the differences between a file and what Kong has loaded.
//! - [`rewrites`] finds and reverts the owner's edits for a new release of a plugin.
//!
//! Unlike [`crate::deck`], this module accepts whatever Kong accepts.

mod document;
mod edit;
mod entities;
mod rewrites;
mod running;
mod shorthand;
mod splice;
mod whole_config;

use serde_json::Value;

pub use edit::{DeclarativeEdit, refit};
pub use entities::{DeclaredEntities, DeclaredEntity};
pub use rewrites::{LoadedConfig, Rewrite, find_rewrites, revert_rewrites};
pub use running::{DifferenceKind, FileDifference, Schemas, find_differences};
pub use whole_config::WHOLE_CONFIG_KEY;

/// Why a file cannot be read or edited. It never quotes a value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {message}; {hint}")]
pub struct DeclarativeError {
    /// Counted from 1.
    pub line: usize,
    pub message: String,
    pub hint: &'static str,
}

/// The values of a file in YAML or JSON, as Kong reads them.
///
/// # Errors
/// The text is neither, or too large.
pub fn read(text: &str) -> Result<Value, DeclarativeError> {
    Ok(document::Document::parse(text)?.value)
}
