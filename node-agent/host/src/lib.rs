//! The files, rights and processes of the machine that an agent runs on. The agent is often root
//! among the files of other users, and the machine may lose power at any moment.
//!
//! May use: `kctl-protocol`, `kctl-net`.
//!
//! | Module | Job |
//! |---|---|
//! | [`durable`], [`disk`] | Writes that survive a power failure |
//! | [`rights`], [`guarded`], [`regular_file`] | Keep root from acting for other users |
//! | [`directory_lock`] | One process at a time in a directory |
//! | [`process_group`], [`seal`] | End a child with all its children; deny it the network and files |
//! | [`blocking`] | Keeps slow system calls off the event loop |

pub mod blocking;
pub mod directory_lock;
pub mod disk;
pub mod durable;
pub mod guarded;
pub mod process_group;
pub mod regular_file;
pub mod rights;
pub mod seal;
