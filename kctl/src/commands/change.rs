//! `kctl history` and `kctl undo`. A change is what one command did in a group.

// The verbs.
pub mod history;
pub mod undo;

// Their parts.
mod details;
mod follow;
mod plan;
mod releases;
mod text;
