//! Errors that users and other processes see. An error that stays in one crate belongs there.
//!
//! - [`fault`]: the error type, and its form as a gRPC status.
//! - [`codes`]: the catalogue of stable codes, with the explanation of each.

pub mod codes;
pub mod fault;
