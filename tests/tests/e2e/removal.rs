//! Removing plugins, and undoing operations (docs/removal-and-undo.md).

mod joining_nodes;
mod remove;
mod undo;
