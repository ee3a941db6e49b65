//! The gRPC service for credentials.
//!
//! It manages the tokens of people, scripts and joining machines, issues certificates to agents and
//! members, rotates the certificate authority, and turns on encryption in a running cluster.
//!
//! A token for [`TokenPurpose::Requests`] authenticates a person or a script. With the other two
//! kinds, a new machine gets its first certificate. An agent's certificate is bound to its node and
//! to the id of its installation (`nonce`).

mod encryption;
mod rotation;

use std::sync::Arc;

use kctl_admission::request;
use kctl_admission::token::{build_redemption, parse_purpose, parse_token_name, parse_ttl_ms};
use kctl_net::network::Dialer;
use kctl_net::tls::{Authority, CERTIFICATE_LIFETIME, Token};
use kctl_protocol::certificate::{CertificateHolder, CertificateSubject, DAY_MS};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::NodeId;
use kctl_protocol::proto::v1;
use kctl_protocol::proto::v1::auth_service_server::AuthService;
use kctl_protocol::time::Timestamp;
use kctl_state::state::Command;
use kctl_state::state::access::{AccessChange, Role, TokenPurpose, TokenRecord, not_secured};
use kctl_storage::artifacts::Artifacts;
use kctl_views::tokens::token_view;
use tonic::{Request, Response, Status};

use super::LocalMember;
use crate::access::identity::MemberIdentity;
use crate::access::{Caller, Privilege, caller};

/// The lifetime of the token that a login yields. Nodes may by default be off for as long, so the
/// administrator still has access when they return.
const LOGIN_TTL_MS: u64 = 90 * DAY_MS;
/// The reason in the audit log for requests that have no such field.
const NO_REASON: &str = "";

pub struct AuthApi {
    pub member: Arc<LocalMember>,
    pub identity: MemberIdentity,
    pub artifacts: Artifacts,
    pub dialer: Dialer,
}

impl AuthApi {
    async fn change_access(&self, change: AccessChange, reason: &str) -> Result<(), Fault> {
        let reason = request::parse_reason(reason)?;
        let change = Box::new(change);
        let command = Command::ChangeAccess { change, reason };
        self.member.propose(command).await.map(drop)
    }

    /// Creates a token and returns its secret. `replaces` is the id of a token that it invalidates.
    async fn issue_token(
        &self,
        purpose: TokenPurpose,
        name: String,
        ttl_ms: u64,
        replaces: Option<String>,
        reason: &str,
    ) -> Result<v1::NewToken, Fault> {
        // A join token carries the members' URLs, so that the new machine knows whom to ask.
        let members = match purpose {
            TokenPurpose::Requests { .. } => Vec::new(),
            TokenPurpose::Nodes { .. } | TokenPurpose::Members { .. } => {
                self.ensure_cluster_issues_certificates()?;
                self.member_urls_leader_first()
            }
        };
        let authority_fingerprint = self.identity.issuer()?;
        let token = Token::new(rand::random(), authority_fingerprint, members);
        let record = TokenRecord::new(token.hash(), purpose, name, Timestamp::now(), ttl_ms);
        let expires_at = Some(record.expires_at.to_proto());
        let change = match replaces {
            Some(used) => AccessChange::ExchangeToken {
                used,
                id: token.id(),
                token: record,
            },
            None => AccessChange::CreateToken {
                id: token.id(),
                token: record,
            },
        };
        self.change_access(change, reason).await?;
        Ok(v1::NewToken {
            id: token.id(),
            token: token.to_string(),
            expires_at,
        })
    }

    /// This member, the leader, comes first, because it answers a joining machine at once.
    fn member_urls_leader_first(&self) -> Vec<String> {
        let mut members = self.member.consensus.members();
        let leader = members.remove(&self.member.consensus.id());
        leader
            .into_iter()
            .chain(members.into_values())
            .map(|member| member.address.encrypted().grpc)
            .collect()
    }

    /// The PEM certificates of the authorities in the replicated state.
    fn trusted_authorities(&self) -> String {
        self.member
            .with_state(|state| state.access.trusted_authorities())
    }

    /// The authority that issues certificates.
    fn authority(&self) -> Result<Authority, Fault> {
        self.identity.authority()?.ok_or_else(|| {
            if !self.member.with_state(|state| state.access.is_secured()) {
                return not_secured();
            }
            let message = "this cluster issues no certificates: its operator provides them";
            Fault::new(Code::NO_AUTHORITY, message).hint("set cert_file and key_file in [tls]")
        })
    }

    fn ensure_cluster_issues_certificates(&self) -> Result<(), Fault> {
        self.authority().map(drop)
    }

    fn issue_certificate(
        &self,
        holder: &CertificateHolder,
        signing_request: &[u8],
        hosts: &[String],
    ) -> Result<v1::Certificate, Fault> {
        let chain =
            self.authority()?
                .issue(holder, signing_request, hosts, CERTIFICATE_LIFETIME)?;
        let trusted = self.trusted_authorities();
        Ok(v1::Certificate { chain, trusted })
    }
}

impl AuthService for AuthApi {
    /// Exchanges a one-time token for a lasting one. Any other caller gets an empty response.
    async fn login(&self, _: Request<v1::LoginRequest>) -> Result<Response<v1::NewToken>, Status> {
        self.member.confirm_leadership().await?;
        let Privilege::Person {
            token: (id, _hash), ..
        } = caller()?.privilege
        else {
            return Ok(Response::new(v1::NewToken::default()));
        };
        let purpose = self
            .member
            .with_state(|state| state.access.tokens.get(&id).map(|t| t.purpose.clone()));
        let Some(TokenPurpose::Requests {
            role,
            group,
            once: true,
        }) = purpose
        else {
            return Ok(Response::new(v1::NewToken::default()));
        };
        let purpose = TokenPurpose::Requests {
            role,
            group,
            once: false,
        };
        Ok(Response::new(
            self.issue_token(
                purpose,
                "administrator".into(),
                LOGIN_TTL_MS,
                Some(id),
                NO_REASON,
            )
            .await?,
        ))
    }

    async fn logout(
        &self,
        _: Request<v1::LogoutRequest>,
    ) -> Result<Response<v1::LogoutResponse>, Status> {
        self.member.confirm_leadership().await?;
        if let Privilege::Person {
            token: (id, _hash), ..
        } = caller()?.privilege
        {
            self.change_access(AccessChange::RevokeToken { id }, NO_REASON)
                .await?;
        }
        Ok(Response::new(v1::LogoutResponse {}))
    }

    async fn who_am_i(
        &self,
        _: Request<v1::WhoAmIRequest>,
    ) -> Result<Response<v1::CallerView>, Status> {
        let Caller { name, privilege } = caller()?;
        let view = match privilege {
            // In a cluster without credentials, everyone may do everything.
            Privilege::All | Privilege::Anonymous => v1::CallerView {
                name: "anonymous".into(),
                role: Role::Admin.into(),
                ..v1::CallerView::default()
            },
            Privilege::Machine(_) => v1::CallerView {
                name,
                ..v1::CallerView::default()
            },
            Privilege::Person {
                role,
                group,
                token: (id, _hash),
            } => v1::CallerView {
                name,
                role: role.into(),
                group: group.map(|g| g.to_string()).unwrap_or_default(),
                expires_at: self
                    .member
                    .with_state(|state| Some(state.access.tokens.get(&id)?.expires_at.to_proto())),
                // An operator who provides the certificates also provides their authorities.
                trusted: match self.identity.config.tls.cert_file {
                    Some(_) => self.identity.keys.material().trusted,
                    None => self.trusted_authorities(),
                },
            },
        };
        Ok(Response::new(view))
    }

    async fn create_token(
        &self,
        request: Request<v1::CreateTokenRequest>,
    ) -> Result<Response<v1::NewToken>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        let purpose = parse_purpose(&request)?;
        let name = parse_token_name(&request.name)?;
        let name = if name.is_empty() {
            purpose.to_string()
        } else {
            name
        };
        let ttl_ms = parse_ttl_ms(request.ttl_ms)?;
        let replaces = None;
        Ok(Response::new(
            self.issue_token(purpose, name, ttl_ms, replaces, &request.reason)
                .await?,
        ))
    }

    async fn list_tokens(
        &self,
        _: Request<v1::ListTokensRequest>,
    ) -> Result<Response<v1::ListTokensResponse>, Status> {
        self.member.confirm_leadership().await?;
        let now = Timestamp::now();
        let tokens = self.member.with_state(|state| {
            state
                .access
                .tokens
                .iter()
                .map(|(id, token)| token_view(id, token, now))
                .collect()
        });
        Ok(Response::new(v1::ListTokensResponse { tokens }))
    }

    async fn revoke_token(
        &self,
        request: Request<v1::RevokeTokenRequest>,
    ) -> Result<Response<v1::TokenView>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        let id = &request.id;
        let change = AccessChange::RevokeToken { id: id.clone() };
        self.change_access(change, &request.reason).await?;
        let now = Timestamp::now();
        let view = self
            .member
            .with_state(|state| Some(token_view(id, state.access.tokens.get(id)?, now)));
        Ok(Response::new(view.unwrap_or_default()))
    }

    /// Issues the first certificate of a machine, in exchange for one use of a join token.
    async fn certify(
        &self,
        request: Request<v1::CertifyRequest>,
    ) -> Result<Response<v1::Certificate>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        let token: Token = request.token.parse()?;
        let subject: CertificateSubject = request.subject.parse()?;

        // Callers without a token must not cause signatures or log entries.
        let id = token.id();
        let hash = token.hash();
        self.member
            .with_state(|state| state.access.find(&id, &hash, Timestamp::now()).map(drop))?;
        let holder = match subject {
            CertificateSubject::Node(node) => CertificateHolder::agent(node, &request.nonce),
            member @ CertificateSubject::Member(_) => member.into(),
        };

        // Issue the certificate first, so that an invalid request does not use up the token.
        let signing_request = &request.request;
        let certificate = self.issue_certificate(&holder, signing_request, &request.hosts)?;
        let change = build_redemption(id, hash, holder, request)?;
        self.change_access(change, NO_REASON).await?;
        Ok(Response::new(certificate))
    }

    /// Issues a new certificate to a registered node.
    async fn renew(
        &self,
        request: Request<v1::RenewRequest>,
    ) -> Result<Response<v1::Certificate>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        let caller = caller()?;
        let node = match caller.node() {
            Some(node) => node.clone(),
            // While encryption is being turned on, agents have no certificates yet.
            None if caller.privilege == Privilege::All => NodeId::parse(&request.node)?,
            None => {
                return Err(
                    Fault::new(Code::NOT_ALLOWED, "only nodes get new certificates here").into(),
                );
            }
        };

        let holder = self.member.with_state(|state| {
            Some(CertificateHolder::agent(
                node.clone(),
                &state.nodes.get(&node)?.nonce,
            ))
        });
        let holder = holder.ok_or_else(|| {
            Fault::new(
                Code::NODE_NOT_FOUND,
                format!("node {node} is not registered"),
            )
            .hint("kctl node list")
        })?;
        let signing_request = &request.request;
        let no_hosts: &[String] = &[];
        let certificate = self.issue_certificate(&holder, signing_request, no_hosts)?;
        Ok(Response::new(certificate))
    }

    /// Takes one of a rotation's two steps: adds a new authority, or retires the former ones.
    async fn rotate_authority(
        &self,
        request: Request<v1::RotateAuthorityRequest>,
    ) -> Result<Response<v1::AuthorityView>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        let current = self.authority()?;
        if request.retire {
            // Machines that still have a certificate of a former authority would be locked out.
            rotation::wait_for_renewals(&self.member, &self.dialer, request.force).await?;
            self.change_access(AccessChange::RetireAuthorities, &request.reason)
                .await?;
        } else {
            let new =
                rotation::next_authority(&self.member, &self.artifacts, &current, &request).await?;
            // Sealing encrypts the private key before it goes into the Raft log.
            let authority = self.identity.seal(new).await?;
            self.change_access(AccessChange::AddAuthority { authority }, &request.reason)
                .await?;
        }
        let trusted = self.trusted_authorities();
        Ok(Response::new(v1::AuthorityView { trusted }))
    }

    async fn encrypt(
        &self,
        request: Request<v1::EncryptRequest>,
    ) -> Result<Response<v1::EncryptResponse>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        Ok(Response::new(self.advance_encryption(request).await?))
    }
}
