//! The targets of `tests/scripts/fuzz`. Each passes any bytes to a family of parsers, and panics if
//! the result breaks a law. An error from a parser is a correct result.
//!
//! May use: `kctl-protocol`, `kctl-package`, `kctl-lint`, `kctl-kong-config`, `kctl-conf-editor`,
//! `kctl-log-format`, `kctl-rehearsal`, `kctl-kong`.

// A panic is how a target reports a finding.
#![allow(clippy::unwrap_used)]

pub mod archive;
pub mod behaviour;
pub mod conf;
pub mod deck;
pub mod log;
pub mod lua;

pub type Target = fn(&[u8]);

/// Each has a folder in `seeds`, and a file in `dictionaries`.
pub const TARGETS: [(&str, Target); 6] = [
    ("archive", archive::run),
    ("behaviour", behaviour::run),
    ("conf", conf::run),
    ("deck", deck::run),
    ("log", log::run),
    ("lua", lua::run),
];
