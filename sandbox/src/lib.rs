//! A stand-in for Kong, which tests and `kctl dev` use, and the cluster that `kctl dev` starts.
//!
//! This crate is part of the shipped `kctl` executable. The linter imports the Lua of
//! `kong::prelude`, so a change there can change lint results.
//!
//! May use: `kctl-protocol`, `kctl-net`.

pub mod dev;
pub mod kong;
