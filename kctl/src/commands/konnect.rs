//! Konnect's part in `kctl doctor` and in the commands that undo.

pub mod doctor;
pub mod undo;
