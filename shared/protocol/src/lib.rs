//! The types and the protocol that all parts of kctl share. Nothing here opens a file or a
//! connection.
//!
//! - [`identifiers`]: what identifies a plugin, a release, an operation or a machine.
//! - [`spec`]: the desired state of a node, and the status that its agent reports.
//! - [`wire`]: the gRPC messages, their conversions, and the format.
//! - [`errors`]: errors, and the catalogue of their stable codes.
//! - [`presentation`]: texts that the terminal and the dashboard share.
//!
//! The modules of these five groups are re-exported here, so that imports stay short:
//! `kctl_protocol::name::NodeId`. The other modules stand alone:
//!
//! - [`audit`]: records of changes, chained by hashes.
//! - [`encoding`]: the bytes of a user's file as text.
//! - [`export`]: the manifest of a directory of exported plugins.
//! - [`time`], [`runtime`]: timestamps, and the clock and threads that a simulation can replace.
//! - [`mutant`]: bugs that tests plant.
//!
//! May use: no other crate of this workspace.

pub mod audit;
pub mod encoding;
pub mod errors;
pub mod export;
pub mod identifiers;
pub mod mutant;
pub mod presentation;
pub mod runtime;
pub mod spec;
pub mod time;
pub mod wire;

pub use errors::{codes, fault};
pub use identifiers::{certificate, digest, name, nonce, operation_id, signature, version};
pub use presentation::{
    attention, blind_spots, evidence, operation_label, operation_log, plural, preview, reach,
    rehearsal_text, report, route_table, size, spelling, suggestion, text, word,
};
pub use spec::{
    configs, intent, method, nginx, probe, rehearsal, routes, statistics, timeline, traffic,
};
pub use wire::{
    change, codec, convert, format, member_state, node_state, open_enum, operation, proto,
    saved_entities, traffic_notes,
};
