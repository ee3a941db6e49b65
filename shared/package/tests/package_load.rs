//! Tests the packer from outside: it accepts every layout of a good plugin, and rejects each
//! malicious archive with the documented code. The archives are written byte by byte.

// The helpers in `fixtures` are test code too, but clippy recognizes only functions marked as
// tests.
#![allow(clippy::unwrap_used)]

#[path = "package_load/extra_modules.rs"]
mod extra_modules;
#[path = "package_load/fixtures.rs"]
mod fixtures;
#[path = "package_load/leftovers.rs"]
mod leftovers;
#[path = "package_load/listed.rs"]
mod listed;
#[path = "package_load/memory.rs"]
mod memory;
#[path = "package_load/one_release.rs"]
mod one_release;
#[path = "package_load/refused_directories.rs"]
mod refused_directories;
#[path = "package_load/refused_tars.rs"]
mod refused_tars;
#[path = "package_load/refused_zips.rs"]
mod refused_zips;
#[path = "package_load/repositories.rs"]
mod repositories;
#[path = "package_load/rockspecs.rs"]
mod rockspecs;
#[path = "package_load/shapes.rs"]
mod shapes;
