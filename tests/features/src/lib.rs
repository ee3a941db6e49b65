//! Makes `cargo test -p CRATE` reuse the dependencies that the whole workspace has built.
//!
//! Cargo enables only the features that the selected crates ask for, and compiles a library again
//! for each set of features. This empty crate asks for every library and feature of the workspace,
//! and every other crate has it as a dev-dependency. It is no part of what ships.
//!
//! May use: no other crate of this workspace.
