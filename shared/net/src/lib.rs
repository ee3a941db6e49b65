//! Connections between members, agents and clients, and the start of the daemons that make them.
//!
//! - [`network`]: the interface to the network, which simulations replace, and the dialer.
//! - [`connection`]: what a network opens.
//! - [`liveness`]: tells a dead peer from a slow link.
//! - [`in_process`]: a network without sockets, for `--local`.
//! - [`tls`]: certificates, encrypted connections, and the tokens of people and machines.
//! - [`endpoint`]: which addresses may be bound or dialled.
//! - [`http`]: HTTP clients, for Kong's Admin API and for downloads.
//! - [`cookies`]: the cookies of a browser's request.
//! - [`file`], [`disk`]: limited reads and atomic writes; free space.
//! - [`blob`]: artifacts in transit, in memory or in a file.
//! - [`daemon`]: command line, log and signals of a member or an agent.
//! - [`timeline`]: the times of a change's steps, in that log.
//!
//! May use: `kctl-protocol`.

pub mod blob;
pub mod connection;
pub mod cookies;
pub mod daemon;
pub mod disk;
pub mod endpoint;
pub mod file;
pub mod http;
pub mod in_process;
pub mod liveness;
pub mod network;
pub mod timeline;
pub mod tls;
