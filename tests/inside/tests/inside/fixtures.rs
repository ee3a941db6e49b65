//! Fixtures that only this executable needs.

pub mod adapter;
pub mod agent;
