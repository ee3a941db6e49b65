//! The gRPC services, one type each. A service translates a request, asks [`kctl_admission`] for a
//! decision, has the [`LocalMember`] commit it, and translates the answer.
//!
//! They fail with a `Fault`. [`crate::access::AuthorizedService`] adds the leader's URL to
//! `NOT_LEADER`.

pub mod agent;
pub mod artifact;
pub mod auth;
pub mod changes;
pub mod cluster;
pub mod comparisons;
pub mod configs;
pub mod group;
mod intervention;
mod member;
pub mod node;
pub mod operation;
pub mod plugin;
mod probes;
pub mod reads;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

pub use member::LocalMember;

pub(crate) fn internal_error(error: impl std::fmt::Display) -> Fault {
    Fault::new(Code::INTERNAL, error.to_string())
}
