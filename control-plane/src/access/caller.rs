//! The caller of the current request, for the handlers whose decision depends on more than the
//! method.
//!
//! A person's token may be limited to one group. [`ensure_command_allowed`] enforces that for
//! proposed commands. Handlers that reach an agent or a group's stored configurations check it with
//! [`ensure_group_allowed`].
//!
//! Only the task of a gRPC request has a caller. In a spawned task, a response stream or an HTTP
//! handler, [`caller`] and every check that uses it fail. Read the caller before that, and pass it
//! on.

use kctl_net::tls::VerifiedCertificate;
use kctl_protocol::certificate::CertificateSubject;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_state::desired::node_spec;
use kctl_state::state::access::{AccessChange, Role};
use kctl_state::state::{ClusterState, Command, affects_only_group};

tokio::task_local! {
    static CALLER: Caller;
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The author in the audit log.
    pub name: String,
    pub privilege: Privilege,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Privilege {
    /// Everything: this cluster needs no credentials.
    All,
    Person {
        role: Role,
        /// Changes and plugin configurations are limited to this group.
        group: Option<GroupName>,
        /// Id and hash of the token.
        token: (String, Digest),
    },
    /// An agent or another member.
    Machine(VerifiedCertificate),
    /// A caller without valid credentials, who may use only the open methods.
    Anonymous,
}

impl Caller {
    /// The certificate that the caller showed.
    pub fn certificate(&self) -> Option<&VerifiedCertificate> {
        match &self.privilege {
            Privilege::Machine(certificate) => Some(certificate),
            _ => None,
        }
    }

    /// The node whose certificate the caller showed.
    pub fn node(&self) -> Option<&NodeId> {
        match &self.certificate()?.holder.subject {
            CertificateSubject::Node(node) => Some(node),
            CertificateSubject::Member(_) => None,
        }
    }

    /// Runs `work` on behalf of this caller.
    pub fn scope<F: Future>(self, work: F) -> tokio::task::futures::TaskLocalFuture<Self, F> {
        CALLER.scope(self, work)
    }
}

/// The caller of the current request.
///
/// # Errors
/// `NOT_ALLOWED` outside of a request.
pub fn caller() -> Result<Caller, Fault> {
    CALLER.try_with(Clone::clone).map_err(|_| no_caller())
}

/// The error for code that needs a caller and has none.
pub fn no_caller() -> Fault {
    Fault::new(
        Code::NOT_ALLOWED,
        "this member cannot tell who made the request",
    )
    .hint("this is a bug in kctl; report it with the command that you ran")
}

pub(super) fn credentials_required() -> Fault {
    Fault::new(
        Code::CREDENTIALS_REQUIRED,
        "this cluster answers only with credentials",
    )
    .hint("kctl auth login URL, or set KCTL_TOKEN")
}

/// Rejects a person with a lower role. Machines have no role, and pass: the access table has
/// already decided which methods they may call.
///
/// # Errors
/// `ROLE_TOO_LOW`, `CREDENTIALS_REQUIRED`, and as [`caller`].
pub fn ensure_role(needed: Role, action: &str) -> Result<(), Fault> {
    let Caller { name, privilege } = caller()?;
    match privilege {
        Privilege::Person { role, .. } if role < needed => {
            Err(role_too_low(&name, role, needed, action))
        }
        Privilege::Person { .. } | Privilege::Machine(_) | Privilege::All => Ok(()),
        Privilege::Anonymous => Err(credentials_required()),
    }
}

/// Whether the caller may see the secret values of its group.
pub fn can_read_secrets() -> bool {
    ensure_role(Role::Operator, "reading secrets").is_ok()
}

pub(super) fn role_too_low(name: &str, role: Role, needed: Role, action: &str) -> Fault {
    Fault::new(
        Code::ROLE_TOO_LOW,
        format!("{name} has the role {role}, but {action} needs the role {needed}"),
    )
    .hint(format!(
        "ask an administrator for: kctl auth token create --role {needed}"
    ))
}

/// Rejects an agent that speaks for another node than its own.
///
/// # Errors
/// `NODE_MISMATCH`.
pub fn ensure_own_node(caller: &Caller, node: &str) -> Result<(), Fault> {
    match caller.node() {
        Some(own) if own.as_str() != node => {
            let message = format!(
                "the certificate is that of node {own}, but the request is for node {node}"
            );
            Err(Fault::new(Code::NODE_MISMATCH, message).hint(
                "`node` in the agent's configuration must stay the same; for a new name, let it \
                 join again",
            ))
        }
        _ => Ok(()),
    }
}

/// Whether `command` revokes the token with this id.
fn is_revocation_of(command: &Command, token: &str) -> bool {
    let Command::ChangeAccess { change, .. } = command else {
        return false;
    };
    matches!(&**change, AccessChange::RevokeToken { id } if id == token)
}

pub(super) fn group_not_allowed(name: &str, group: &GroupName) -> Fault {
    Fault::new(
        Code::GROUP_NOT_ALLOWED,
        format!("{name} is limited to group {group}"),
    )
    .hint("ask an administrator for a token for the other group, or for all groups")
}

/// Rejects a change outside of the caller's group.
///
/// # Errors
/// `GROUP_NOT_ALLOWED`, and as [`caller`].
pub fn ensure_command_allowed(state: &ClusterState, command: &Command) -> Result<(), Fault> {
    let Caller { name, privilege } = caller()?;
    let Privilege::Person {
        group: Some(group),
        token: (token_id, _),
        ..
    } = privilege
    else {
        // Only a person's token can be limited to a group.
        return Ok(());
    };
    // A person may always log out.
    if affects_only_group(state, command, &group) || is_revocation_of(command, &token_id) {
        return Ok(());
    }
    Err(group_not_allowed(&name, &group))
}

/// Rejects a caller that belongs to another group than a resource. It applies to reads as to
/// writes, because even a comparison tells something about a secret.
///
/// # Errors
/// `GROUP_NOT_ALLOWED`, `CREDENTIALS_REQUIRED`, and as [`caller`].
pub fn ensure_group_allowed(group: &GroupName) -> Result<(), Fault> {
    let Caller { name, privilege } = caller()?;
    match privilege {
        Privilege::Person {
            group: Some(own), ..
        } if own != *group => Err(group_not_allowed(&name, &own)),
        Privilege::Person { .. } | Privilege::Machine(_) | Privilege::All => Ok(()),
        Privilege::Anonymous => Err(credentials_required()),
    }
}

/// Rejects a node that does not need the artifact.
///
/// # Errors
/// `ARTIFACT_NOT_FOUND`, as if it did not exist.
pub fn ensure_artifact_allowed(
    caller: &Caller,
    state: &ClusterState,
    digest: &Digest,
) -> Result<(), Fault> {
    let Some(node) = caller.node() else {
        // Only nodes are limited to the artifacts of their spec.
        return Ok(());
    };
    if state.nodes.contains_key(node) && is_in_spec(state, node, digest) {
        return Ok(());
    }
    Err(Fault::new(
        Code::ARTIFACT_NOT_FOUND,
        format!("node {node} does not need {digest}"),
    )
    .hint("kctl plugin list"))
}

/// Whether the node's spec stages the release, or asks for its preflight.
fn is_in_spec(state: &ClusterState, node: &NodeId, digest: &Digest) -> bool {
    node_spec(state, node)
        .plugins
        .values()
        .flat_map(|plugin| plugin.staged.iter().chain(&plugin.preflight))
        .any(|release| release.digest == *digest)
}
