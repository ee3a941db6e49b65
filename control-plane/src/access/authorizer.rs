//! Finds out who calls, and whether the caller may.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use http::HeaderMap;
use http::header::AUTHORIZATION;
use kctl_net::tls::{CertificateStatus, Token};
use kctl_shared::audit::CLIENT;
use kctl_shared::certificate::{DAY_MS, Subject};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::plural;
use kctl_shared::time::Timestamp;

use super::acceptor::ConnectionPeer;
use super::caller::{Caller, Privilege, anonymous, outside, too_low};
use super::forward::{self, FORWARDED};
use super::new_tokens::learn_token;
use super::table::AccessRule;
use crate::config::Config;
use crate::raft::Consensus;
use crate::state::access::{Role, TokenPurpose, check_holder};
use crate::state::{CONTROL_PLANE, ClusterState};

/// Characters of the name that a client gives itself; longer ones are truncated.
const NAME: usize = 200;
/// Most requests of one caller at the same time, streams included. A dashboard or a pipeline needs a few.
const AT_ONCE: usize = 256;
/// The same for one connection without credentials. Health checks and joining need one.
const ANONYMOUS_AT_ONCE: usize = 4;
/// Largest message of a caller without credentials. A request for a certificate has some 500 bytes.
pub const MAX_ANONYMOUS_MESSAGE: usize = 64 << 10;
/// The methods that accept a revoked certificate, because they tell its holder what happened.
///
/// The answer to a removed member names the cluster's epoch, so that it does not take a restored copy of its cluster for its own. A
/// rejected agent is listed for `kctl node approve`.
const TELL_THE_REVOKED: [&str; 2] = [
    "kctl.raft.v1.PeerService/Holdings",
    "kctl.agent.v1.AgentService/Session",
];
/// The methods that check the certificate of an ephemeral node themselves, because its name may still be that of another one.
const BOOT: [&str; 3] = [
    "kctl.agent.v1.AgentService/BootSpec",
    "kctl.agent.v1.AgentService/BootArtifact",
    "kctl.agent.v1.AgentService/ReportFailedStart",
];
/// The methods that accept a token for one login. Such a token is printed, so it may be in a journal.
const LOGIN: [&str; 2] = ["kctl.v1.AuthService/Login", "kctl.v1.AuthService/WhoAmI"];
/// The method that accepts the expired certificate of a node.
const RENEW: &str = "kctl.v1.AuthService/Renew";
const RENEW_EXPIRED_DAYS: u32 = 90;
/// How often an open stream checks whether its token still counts.
const CHECK: Duration = Duration::from_secs(1);

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct Authorizer {
    consensus: Consensus,
    /// The configuration asks for encryption, even if the replicated state does not say so yet.
    encrypted: bool,
    /// For how long after its end a node's certificate is good for a renewal.
    renew_expired_ms: u64,
    callers: RequestCounts,
}

impl Authorizer {
    pub fn new(consensus: Consensus, config: &Config) -> Self {
        let renew_expired_ms =
            u64::from(config.tls.renew_expired_days.unwrap_or(RENEW_EXPIRED_DAYS)) * DAY_MS;
        Self {
            consensus,
            encrypted: config.is_encrypted(),
            renew_expired_ms,
            callers: RequestCounts::default(),
        }
    }

    /// Whether requests need credentials.
    pub fn is_closed(&self) -> bool {
        self.encrypted || self.consensus.with_state(|s| s.access.required)
    }

    /// Lets a request in, or explains why not. `token`: where the caller has none in the headers.
    ///
    /// # Errors
    /// `CREDENTIALS_REQUIRED`, `ROLE_TOO_LOW`, `NOT_ALLOWED`, `TOO_MANY_REQUESTS`, `NO_QUORUM`, and those of tokens and certificates.
    pub async fn admit(
        &self,
        row: &AccessRule,
        peer: Option<&ConnectionPeer>,
        headers: &HeaderMap,
        token: Option<&str>,
    ) -> Result<(Caller, Option<Permit>), Fault> {
        let certificate = self.certificate(peer, headers)?;
        let recognise = || peer.iter().for_each(|peer| peer.connection.recognise());

        if !self.is_closed() {
            recognise();
            let right = match certificate {
                Some(CertificateStatus::Valid(shown)) => Privilege::Machine(shown),
                _ => Privilege::All,
            };
            return Ok((
                Caller {
                    name: claimed(headers),
                    right,
                },
                None,
            ));
        }

        let header = headers
            .get(AUTHORIZATION)
            .and_then(|value| value.to_str().ok());
        let bearer = header.and_then(|value| {
            let (scheme, token) = value.split_once(' ')?;
            scheme
                .eq_ignore_ascii_case("bearer")
                .then_some(token.trim())
        });
        let known = match (bearer.or(token), certificate) {
            (Some(token), _) => self
                .person(row, token)
                .await
                .and_then(|caller| check(row, caller)),
            (None, Some(certificate)) => self
                .machine(row, certificate)
                .and_then(|caller| check(row, caller)),
            (None, None) => Err(anonymous()),
        };

        let caller = match known {
            Err(_) if row.open => Caller {
                name: claimed(headers),
                right: Privilege::Open,
            },
            known => known?,
        };

        let permit = match (&caller.right, peer) {
            (Privilege::Open, Some(ConnectionPeer { connection, .. })) => self.callers.enter(
                format!(
                    "connection {} from {}",
                    connection.number, connection.address
                ),
                ANONYMOUS_AT_ONCE,
            )?,
            _ => {
                recognise();
                self.callers.enter(caller.name.clone(), AT_ONCE)?
            }
        };
        Ok((caller, Some(permit)))
    }

    /// The caller's certificate. It comes from the connection, or from a header if a member forwards the request.
    fn certificate(
        &self,
        peer: Option<&ConnectionPeer>,
        headers: &HeaderMap,
    ) -> Result<Option<CertificateStatus>, Fault> {
        let own = peer.and_then(|peer| peer.certificate.clone());
        let Some(forwarded) = headers.get(FORWARDED) else {
            return Ok(own);
        };
        if self.is_closed() {
            let holder = own
                .and_then(|own| own.valid().ok())
                .map(|shown| shown.holder);
            let member = holder.filter(|holder| matches!(holder.subject, Subject::Member(_)));
            let member = member
                .ok_or_else(|| Fault::new(Code::NOT_ALLOWED, "only members forward requests"))?;
            self.consensus.with_state(|s| check_holder(s, &member))?;
        }
        forward::presented(forwarded)
    }

    async fn person(&self, row: &AccessRule, token: &str) -> Result<Caller, Fault> {
        let token: Token = token.parse()?;
        let id = token.id();
        let hash = token.hash();
        // A health check must not wait for a leader.
        if !row.open {
            learn_token(&self.consensus, &token).await?;
        }

        self.consensus.with_state(|s| {
            let found = s.access.find(&id, &hash, Timestamp::now())?;
            match &found.purpose {
                TokenPurpose::Requests { once: true, .. } if !LOGIN.contains(&row.what) => Err(Fault::new(
                    Code::TOKEN_WRONG_PURPOSE,
                    format!("the token {id} is only for one login"),
                )
                .hint("kctl auth login URL --token TOKEN; then make others: kctl auth token create")),
                TokenPurpose::Requests { role, group, .. } => Ok(Caller {
                    name: format!("{} ({id})", found.name),
                    right: Privilege::Person { role: *role, group: group.clone(), token: (id, hash) },
                }),
                TokenPurpose::Nodes { .. } | TokenPurpose::Members { .. } => Err(Fault::new(
                    Code::TOKEN_WRONG_PURPOSE,
                    format!("the token {id} only lets a machine join, and answers no requests"),
                )
                .hint("ask an administrator for: kctl auth token create")),
            }
        })
    }

    fn machine(&self, row: &AccessRule, certificate: CertificateStatus) -> Result<Caller, Fault> {
        let shown = match certificate {
            CertificateStatus::Expired { shown, at, .. }
                if row.what == RENEW
                    && matches!(shown.holder.subject, Subject::Node(_))
                    && Timestamp::now().since(at) < self.renew_expired_ms =>
            {
                shown
            }
            other => other.valid()?,
        };
        if !TELL_THE_REVOKED.contains(&row.what) && !BOOT.contains(&row.what) {
            self.consensus
                .with_state(|s| check_holder(s, &shown.holder))?;
        }
        Ok(Caller {
            name: shown.holder.subject.to_string(),
            right: Privilege::Machine(shown),
        })
    }

    /// Returns once the caller's token does not count any more.
    pub async fn revoked(&self, caller: &Caller) -> Fault {
        let Privilege::Person {
            token: (id, hash), ..
        } = &caller.right
        else {
            return std::future::pending().await;
        };
        loop {
            tokio::time::sleep(CHECK).await;
            let found = |s: &ClusterState| s.access.find(id, hash, Timestamp::now()).err();
            if let Some(fault) = self.consensus.with_state(found) {
                return fault;
            }
        }
    }
}

/// The name that a client gives itself in a cluster without credentials. Nothing verifies it.
fn claimed(headers: &HeaderMap) -> String {
    let claim = headers
        .get(CLIENT)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    // A client cannot claim to be the control plane or a node.
    if claim.is_empty() || claim == CONTROL_PLANE || claim.starts_with("node/") {
        return "unknown".into();
    }
    claim.chars().take(NAME).collect()
}

fn check(row: &AccessRule, caller: Caller) -> Result<Caller, Fault> {
    let what = row.what.rsplit('.').next().unwrap_or_default();
    let is_allowed = match &caller.right {
        Privilege::Person { role, group, .. } => match (row.role, group) {
            (Some(needed), _) if *role < needed => {
                return Err(too_low(&caller.name, *role, needed, what));
            }
            // What needs an administrator concerns the whole cluster: a backup has the secrets of all groups.
            (Some(Role::Admin), Some(group)) => return Err(outside(&caller.name, group)),
            (needed, _) => needed.is_some(),
        },
        Privilege::Machine(_) if caller.node().is_some() => row.nodes,
        Privilege::Machine(_) => row.members,
        Privilege::All | Privilege::Open => false,
    };
    if is_allowed || row.open {
        return Ok(caller);
    }
    Err(Fault::new(
        Code::NOT_ALLOWED,
        format!("{} may not call {what}", caller.name),
    )
    .hint(format!(
        "people need a token with the role {}",
        row.role.unwrap_or(Role::Admin)
    )))
}

/// Counts the requests of each caller.
#[derive(Clone, Debug, Default)]
struct RequestCounts(Arc<Mutex<BTreeMap<String, usize>>>);

/// Lets one request run; ends with the answer.
#[derive(Debug)]
pub struct Permit {
    who: String,
    callers: RequestCounts,
}

impl RequestCounts {
    fn enter(&self, who: String, limit: usize) -> Result<Permit, Fault> {
        let mut counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let count = counts.entry(who.clone()).or_default();
        if *count >= limit {
            let message = format!(
                "{who} already has {} at the same time, the limit",
                plural::count(limit, "request")
            );
            return Err(
                Fault::new(Code::TOO_MANY_REQUESTS, message).hint("wait for the others to end")
            );
        }
        *count += 1;
        Ok(Permit {
            who,
            callers: self.clone(),
        })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut counts = self
            .callers
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = counts.get_mut(&self.who) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.who);
            }
        }
    }
}
