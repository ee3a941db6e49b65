//! Who may do what on a member.
//!
//! Each connection enters through an [`Acceptor`], which encrypts it and reads the client's certificate. Each request
//! passes the [`Authorizer`], which finds out who calls and looks up in the [`table`] whether the caller may.
//! [`AuthorizedService`] does that for gRPC, the HTTP side for its routes. On a follower, the [`Forwarder`] then passes
//! it to the leader. [`identity`] gets and renews the certificates of this member.

mod acceptor;
mod authorizer;
mod caller;
mod connection_limits;
pub mod expiry;
mod forward;
mod grpc_auth;
pub mod identity;
mod names;
mod new_tokens;
mod node_tokens;
pub mod table;

pub use acceptor::{AcceptedConnection, Acceptor, ConnectionPeer};
pub use authorizer::{Authorizer, MAX_ANONYMOUS_MESSAGE, Permit};
pub use caller::{
    Caller, Privilege, caller, may_read_artifact, may_touch, may_use, no_caller, require,
    speaks_for,
};
pub use connection_limits::ANONYMOUS;
pub use forward::{FORWARDED, Forwarder};
pub use grpc_auth::AuthorizedService;
pub use names::CertificateNames;
pub use new_tokens::learn_token;
