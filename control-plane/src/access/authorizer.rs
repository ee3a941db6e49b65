//! Identifies the caller of a request, and decides whether the request is allowed.
//!
//! People and scripts present a token; agents and members present a certificate. The caller must
//! satisfy the [`AccessRule`] of the method or route, and then gets a [`Permit`], which counts
//! against its limit of concurrent requests. A cluster that needs no credentials allows everything.

mod request_counts;

use std::time::Duration;

use http::HeaderMap;
use http::header::AUTHORIZATION;
use kctl_net::tls::{CertificateStatus, Token};
use kctl_protocol::audit::CLIENT_METADATA_KEY;
use kctl_protocol::certificate::{CertificateSubject, DAY_MS};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::time::Timestamp;
use kctl_raft::Consensus;
use kctl_state::state::CONTROL_PLANE;
use kctl_state::state::access::{Role, TokenPurpose, check_holder};

use super::acceptor::ConnectionPeer;
use super::caller::{Caller, Privilege, credentials_required, group_not_allowed, role_too_low};
use super::forward::{self, FORWARDED};
use super::new_tokens::wait_for_token;
use super::table::AccessRule;
use crate::config::MemberConfig;
use request_counts::RequestCounts;

pub use request_counts::Permit;

/// Characters of the name that a client gives itself; longer ones are truncated.
const MAX_CLIENT_NAME_CHARS: usize = 200;
/// Most requests of one caller at the same time, streams included. A dashboard or a pipeline needs
/// a few.
const MAX_CONCURRENT_REQUESTS: usize = 256;
/// Most concurrent requests on one connection without credentials. A health check or a joining
/// machine makes only one request at a time.
const MAX_CONCURRENT_ANONYMOUS_REQUESTS: usize = 4;
/// Largest message of a caller without credentials. A request for a certificate has some 500 bytes.
pub const MAX_ANONYMOUS_MESSAGE: usize = 64 << 10;
/// The methods that accept a revoked certificate, because their handlers deal with such callers:
///
/// - `Holdings` tells a member that it was removed from the cluster.
/// - `Session` rejects the agent itself, and lists it for `kctl node approve`.
const METHODS_ACCEPTING_REVOKED: [&str; 2] = [
    "kctl.raft.v1.PeerService/Holdings",
    "kctl.agent.v1.AgentService/Session",
];
/// The methods that an ephemeral node, such as a container, calls before it is registered. An
/// earlier node may still be registered under its name, so the handlers check the certificate.
const BOOT_METHODS: [&str; 3] = [
    "kctl.agent.v1.AgentService/BootSpec",
    "kctl.agent.v1.AgentService/BootArtifact",
    "kctl.agent.v1.AgentService/ReportFailedStart",
];
/// The only methods that accept a one-time login token. The member prints such a token, so other
/// people may find it in the system journal.
const LOGIN_METHODS: [&str; 2] = ["kctl.v1.AuthService/Login", "kctl.v1.AuthService/WhoAmI"];
/// The method that accepts the expired certificate of a node.
const RENEW_METHOD: &str = "kctl.v1.AuthService/Renew";
const DEFAULT_RENEW_EXPIRED_DAYS: u32 = 90;
/// How often an open stream checks whether its token is still valid.
const REVOCATION_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Checks credentials against the replicated state. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Authorizer {
    consensus: Consensus,
    /// The configuration asks for encryption, even if the replicated state does not say so yet.
    encrypted: bool,
    /// For how long after its expiry a node's certificate can still be renewed.
    renew_expired_ms: u64,
    request_counts: RequestCounts,
}

impl Authorizer {
    pub fn new(consensus: Consensus, config: &MemberConfig) -> Self {
        let renew_expired_ms = u64::from(
            config
                .tls
                .renew_expired_days
                .unwrap_or(DEFAULT_RENEW_EXPIRED_DAYS),
        ) * DAY_MS;
        Self {
            consensus,
            encrypted: config.is_encrypted(),
            renew_expired_ms,
            request_counts: RequestCounts::default(),
        }
    }

    /// Whether requests need credentials.
    pub fn requires_credentials(&self) -> bool {
        self.encrypted || self.consensus.with_state(|state| state.access.required)
    }

    /// Authenticates and authorizes a request. `fallback_token` is used if the headers have no
    /// token. Returns no permit if the cluster needs no credentials, because it limits no caller.
    ///
    /// # Errors
    /// `CREDENTIALS_REQUIRED`, `ROLE_TOO_LOW`, `NOT_ALLOWED`, `TOO_MANY_REQUESTS`, `NO_QUORUM`, and
    /// those of tokens and certificates.
    pub async fn admit(
        &self,
        rule: &AccessRule,
        peer: Option<&ConnectionPeer>,
        headers: &HeaderMap,
        fallback_token: Option<&str>,
    ) -> Result<(Caller, Option<Permit>), Fault> {
        let certificate = self.caller_certificate(peer, headers)?;

        if !self.requires_credentials() {
            mark_authenticated(peer);
            let privilege = match certificate {
                Some(CertificateStatus::Valid(verified)) => Privilege::Machine(verified),
                // A missing or invalid certificate is no error, because none is needed.
                _ => Privilege::All,
            };
            let name = claimed_name(headers);
            return Ok((Caller { name, privilege }, None));
        }

        let authenticated = match (bearer_token(headers).or(fallback_token), certificate) {
            (Some(token), _) => self.authenticate_token(rule, token).await,
            (None, Some(certificate)) => self.authenticate_certificate(rule, certificate),
            (None, None) => Err(credentials_required()),
        };
        let caller = match authenticated.and_then(|caller| authorize(rule, caller)) {
            // An open method needs no credentials, so invalid ones do not fail it either.
            Err(_) if rule.open => Caller {
                name: claimed_name(headers),
                privilege: Privilege::Anonymous,
            },
            result => result?,
        };

        let permit = self.acquire_permit(&caller, peer)?;
        Ok((caller, Some(permit)))
    }

    /// Counts a request against its caller's limit.
    fn acquire_permit(
        &self,
        caller: &Caller,
        peer: Option<&ConnectionPeer>,
    ) -> Result<Permit, Fault> {
        // The name of an anonymous caller is not verified, so its requests count by connection.
        if caller.privilege == Privilege::Anonymous
            && let Some(ConnectionPeer { connection, .. }) = peer
        {
            let name = format!(
                "connection {} from {}",
                connection.number, connection.address
            );
            return self
                .request_counts
                .acquire(name, MAX_CONCURRENT_ANONYMOUS_REQUESTS);
        }

        mark_authenticated(peer);
        self.request_counts
            .acquire(caller.name.clone(), MAX_CONCURRENT_REQUESTS)
    }

    /// The caller's certificate. It comes from the connection, or from a header if a member
    /// forwards the request.
    fn caller_certificate(
        &self,
        peer: Option<&ConnectionPeer>,
        headers: &HeaderMap,
    ) -> Result<Option<CertificateStatus>, Fault> {
        let peer_certificate = peer.and_then(|peer| peer.certificate.clone());
        let Some(forwarded) = headers.get(FORWARDED) else {
            return Ok(peer_certificate);
        };

        // Any client could set the header, so it counts only on the connection of a current member.
        if self.requires_credentials() {
            self.ensure_current_member(peer_certificate)?;
        }
        forward::decode_forwarded_certificate(forwarded)
    }

    fn ensure_current_member(&self, certificate: Option<CertificateStatus>) -> Result<(), Fault> {
        if let Some(certificate) = certificate
            && let Ok(verified) = certificate.into_valid()
            && matches!(verified.holder.subject, CertificateSubject::Member(_))
        {
            return self
                .consensus
                .with_state(|state| check_holder(state, &verified.holder));
        }
        Err(Fault::new(
            Code::NOT_ALLOWED,
            "only members forward requests",
        ))
    }

    async fn authenticate_token(&self, rule: &AccessRule, token: &str) -> Result<Caller, Fault> {
        let token: Token = token.parse()?;
        let id = token.id();
        let hash = token.hash();
        // A new token may not have been replicated to this member yet. Open methods skip the wait
        // for it, because a health check must not depend on a leader.
        if !rule.open {
            wait_for_token(&self.consensus, &token).await?;
        }

        self.consensus.with_state(|state| {
            let record = state.access.find(&id, &hash, Timestamp::now())?;
            match &record.purpose {
                TokenPurpose::Requests { once: true, .. }
                    if !LOGIN_METHODS.contains(&rule.endpoint) =>
                {
                    Err(only_for_login(&id))
                }
                TokenPurpose::Requests { role, group, .. } => Ok(Caller {
                    name: format!("{} ({id})", record.name),
                    privilege: Privilege::Person {
                        role: *role,
                        group: group.clone(),
                        token: (id, hash),
                    },
                }),
                TokenPurpose::Nodes { .. } | TokenPurpose::Members { .. } => Err(Fault::new(
                    Code::TOKEN_WRONG_PURPOSE,
                    format!("the token {id} only lets a machine join, and answers no requests"),
                )
                .hint("ask an administrator for: kctl auth token create")),
            }
        })
    }

    fn authenticate_certificate(
        &self,
        rule: &AccessRule,
        certificate: CertificateStatus,
    ) -> Result<Caller, Fault> {
        let verified = match certificate {
            CertificateStatus::Expired {
                shown: expired,
                at: expired_at,
                ..
            } if rule.endpoint == RENEW_METHOD
                && self.may_renew(&expired.holder.subject, expired_at) =>
            {
                expired
            }
            other => other.into_valid()?,
        };

        if !is_revocation_left_to_handler(rule) {
            self.consensus
                .with_state(|state| check_holder(state, &verified.holder))?;
        }
        Ok(Caller {
            name: verified.holder.subject.to_string(),
            privilege: Privilege::Machine(verified),
        })
    }

    /// A node that was off for a while may still renew its expired certificate. A member may not.
    fn may_renew(&self, subject: &CertificateSubject, expired_at: Timestamp) -> bool {
        matches!(subject, CertificateSubject::Node(_))
            && Timestamp::now().since(expired_at) < self.renew_expired_ms
    }

    /// Returns once the caller's token is revoked or has expired. Never returns for other callers.
    pub async fn wait_for_revocation(&self, caller: &Caller) -> Fault {
        let Privilege::Person {
            token: (id, hash), ..
        } = &caller.privilege
        else {
            return std::future::pending().await;
        };
        loop {
            tokio::time::sleep(REVOCATION_CHECK_INTERVAL).await;
            let rejection = self
                .consensus
                .with_state(|state| state.access.find(id, hash, Timestamp::now()).err());
            if let Some(fault) = rejection {
                return fault;
            }
        }
    }
}

fn is_revocation_left_to_handler(rule: &AccessRule) -> bool {
    METHODS_ACCEPTING_REVOKED.contains(&rule.endpoint) || BOOT_METHODS.contains(&rule.endpoint)
}

fn only_for_login(id: &str) -> Fault {
    let message = format!("the token {id} is only for one login");
    Fault::new(Code::TOKEN_WRONG_PURPOSE, message)
        .hint("kctl auth login URL --token TOKEN; then make others: kctl auth token create")
}

/// Exempts the connection from the limit on anonymous connections.
fn mark_authenticated(peer: Option<&ConnectionPeer>) {
    if let Some(peer) = peer {
        peer.connection.mark_authenticated();
    }
}

fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let header = headers.get(AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = header.split_once(' ')?;
    scheme
        .eq_ignore_ascii_case("bearer")
        .then_some(token.trim())
}

/// The name that a caller without credentials gives itself. Nothing verifies it.
fn claimed_name(headers: &HeaderMap) -> String {
    let claim = headers
        .get(CLIENT_METADATA_KEY)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    // A client cannot claim to be the control plane or a node.
    if claim.is_empty() || claim == CONTROL_PLANE || claim.starts_with("node/") {
        return "unknown".into();
    }
    claim.chars().take(MAX_CLIENT_NAME_CHARS).collect()
}

/// Returns the caller if it satisfies `rule`.
fn authorize(rule: &AccessRule, caller: Caller) -> Result<Caller, Fault> {
    let method = rule.endpoint.rsplit('.').next().unwrap_or_default();
    let is_allowed = match &caller.privilege {
        Privilege::Person { role, group, .. } => {
            if let Some(needed) = rule.role
                && *role < needed
            {
                return Err(role_too_low(&caller.name, *role, needed, method));
            }
            // A token for one group cannot call an administrator's methods, because they concern
            // the whole cluster. A backup, for example, has the secrets of all groups.
            if rule.role == Some(Role::Admin)
                && let Some(group) = group
            {
                return Err(group_not_allowed(&caller.name, group));
            }
            // A rule without a role is only for machines.
            rule.role.is_some()
        }
        Privilege::Machine(_) if caller.node().is_some() => rule.nodes,
        Privilege::Machine(_) => rule.members,
        // No token or certificate yields these, so they do not occur here.
        Privilege::All | Privilege::Anonymous => false,
    };
    if is_allowed || rule.open {
        return Ok(caller);
    }
    Err(Fault::new(
        Code::NOT_ALLOWED,
        format!("{} may not call {method}", caller.name),
    )
    .hint(format!(
        "people need a token with the role {}",
        rule.role.unwrap_or(Role::Admin)
    )))
}
