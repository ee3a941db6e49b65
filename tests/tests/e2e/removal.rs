//! Removing plugins, and undoing operations (docs/reference/removal-and-undo.md).

mod joining_nodes;
mod remove;
mod undo;
