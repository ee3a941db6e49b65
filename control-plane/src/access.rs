//! Authentication and authorization on a member.
//!
//! 1. Each connection enters through an [`Acceptor`], which runs the TLS handshake and reads the
//!    client's certificate.
//! 2. Each request passes the [`Authorizer`], which identifies the caller and checks the rule in
//!    the [`table`]. [`AuthorizedService`] calls it for gRPC, and the HTTP server for its routes.
//! 3. On a follower, the [`Forwarder`] then passes the request to the leader.
//!
//! [`identity`] obtains and renews the certificates of this member.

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
pub mod request_limits;

pub use acceptor::{AcceptedConnection, Acceptor, ConnectionPeer};
pub use authorizer::{Authorizer, MAX_ANONYMOUS_MESSAGE, Permit};
pub use caller::{
    Caller, Privilege, caller, can_read_secrets, ensure_artifact_allowed, ensure_command_allowed,
    ensure_group_allowed, ensure_own_node, ensure_role, no_caller,
};
pub use connection_limits::MAX_ANONYMOUS_CONNECTIONS;
pub use forward::{FORWARDED, Forwarder};
pub use grpc_auth::AuthorizedService;
pub use kctl_admission::access_table as table;
pub use names::CertificateNames;
pub(crate) use new_tokens::wait_for_token;
