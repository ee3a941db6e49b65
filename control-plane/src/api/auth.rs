//! The gRPC service for credentials.
//!
//! It manages the tokens of people, scripts and joining machines, issues certificates to agents and
//! members, rotates the certificate authority, and turns on encryption in a running cluster.
//!
//! A token for [`TokenPurpose::Requests`] authenticates a person or a script. The other two kinds
//! are *join tokens*, which a new machine *redeems* for its first certificate.

use kctl_core::state::Command;
use kctl_core::state::access::{AccessChange, Role, TokenPurpose, TokenRecord, not_secured};
use kctl_net::tls::{Authority, CERTIFICATE_LIFETIME, Token, fingerprint};
use kctl_shared::certificate::{DAY_MS, Holder, JoinRole, Subject, UNLIMITED_USES};
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::name::{GroupName, NodeId};
use kctl_shared::nonce;
use kctl_shared::proto::v1;
use kctl_shared::proto::v1::auth_service_server::AuthService;
use kctl_shared::time::Timestamp;
use tonic::{Request, Response, Status};

use super::{Api, request};
use crate::access::{Caller, Privilege, caller};

/// The lifetime of the token that a login yields. Nodes may by default be off for as long, so the
/// administrator still has access when they return.
const LOGIN_TTL_MS: u64 = 90 * DAY_MS;
const DEFAULT_TTL_MS: u64 = 3_600_000;
const MAX_TTL_MS: u64 = 5 * 365 * DAY_MS;
/// Most machines that may join with one token.
const MAX_USES: u32 = 10_000;
/// The `uses` in the view of a token that is not for joining.
const USES_NOT_COUNTED: u32 = 0;
/// Characters of a token's name.
const MAX_NAME_CHARS: usize = 100;
/// The reason in the audit log for requests that have no such field.
const NO_REASON: &str = "";

impl Api {
    async fn change_access(&self, change: AccessChange, reason: &str) -> Result<(), Fault> {
        let reason = request::parse_reason(reason)?;
        self.propose(Command::ChangeAccess {
            change: Box::new(change),
            reason,
        })
        .await
        .map(drop)
    }

    /// Creates a token and returns its secret. `replaces` is the id of a token that it invalidates.
    async fn mint_token(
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
                // A join token is useless in a cluster that issues no certificates.
                self.authority()?;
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

    /// The leader comes first, because it answers a joining machine at once.
    fn member_urls_leader_first(&self) -> Vec<String> {
        let mut members: Vec<_> = self.consensus.members().into_iter().collect();
        members.sort_by_key(|(id, _)| *id != self.consensus.id());
        members
            .into_iter()
            .map(|(_, member)| member.address.encrypted().grpc)
            .collect()
    }

    /// Creates the cluster's authority, without requiring credentials yet. Returns the first
    /// administrator's token.
    async fn begin_encryption(&self, reason: &str) -> Result<Token, Fault> {
        self.levels.require(Level::TWO).await?;
        self.ensure_agents_support_tls()?;

        let predecessor = None;
        let authority = Authority::new(predecessor)?;
        let authority_fingerprint = fingerprint(&authority.certificate)?;
        let no_member_urls = Vec::new();
        let token = Token::new(rand::random(), Some(authority_fingerprint), no_member_urls);
        let purpose = TokenPurpose::Requests {
            role: Role::Admin,
            group: None,
            once: false,
        };
        let now = Timestamp::now();
        let record = TokenRecord::new(
            token.hash(),
            purpose,
            "administrator".into(),
            now,
            LOGIN_TTL_MS,
        );

        let change = AccessChange::Secure {
            authority: Some(self.identity.seal(authority).await?),
            id: token.id(),
            token: record,
            required: false,
        };
        self.change_access(change, reason).await?;
        Ok(token)
    }

    /// The authority that issues certificates.
    fn authority(&self) -> Result<Authority, Fault> {
        self.identity.authority()?.ok_or_else(|| {
            if !self.consensus.with_state(|state| state.access.is_secured()) {
                return not_secured();
            }
            let message = "this cluster issues no certificates: its operator provides them";
            Fault::new(Code::NO_AUTHORITY, message).hint("set cert_file and key_file in [tls]")
        })
    }

    fn issue_certificate(
        &self,
        holder: &Holder,
        request: &[u8],
        hosts: &[String],
    ) -> Result<v1::Certificate, Fault> {
        let chain = self
            .authority()?
            .issue(holder, request, hosts, CERTIFICATE_LIFETIME)?;
        let trusted = self
            .consensus
            .with_state(|state| state.access.trusted_authorities());
        Ok(v1::Certificate { chain, trusted })
    }
}

fn parse_token_name(text: &str) -> Result<String, Fault> {
    if text.chars().count() > MAX_NAME_CHARS || text.chars().any(char::is_control) {
        let message =
            format!("the name of a token is one line of at most {MAX_NAME_CHARS} characters");
        return Err(Fault::new(Code::TOKEN_NAME_INVALID, message).hint("choose a shorter --name"));
    }
    Ok(text.to_owned())
}

fn parse_purpose(request: &v1::CreateTokenRequest) -> Result<TokenPurpose, Fault> {
    // A request that leaves `uses` out has 0 there, and gets one use.
    let uses = request.uses.max(1);
    let is_unlimited_for_nodes = request.role == JoinRole::Node && uses == UNLIMITED_USES;
    if uses > MAX_USES && !is_unlimited_for_nodes {
        return Err(Fault::new(
            Code::TOKEN_USES_INVALID,
            format!("at most {MAX_USES} machines can join with one token"),
        )
        .hint("choose a lower --uses; for nodes also: --uses unlimited"));
    }

    let group = if request.group.is_empty() {
        None
    } else {
        Some(request::parse_group(&request.group)?)
    };
    // `role` is either the kind of machine that joins, or the role of a person.
    Ok(match JoinRole::parse(&request.role) {
        Some(JoinRole::Node) => TokenPurpose::Nodes {
            group: request::parse_group(&request.group)?,
            uses,
        },
        Some(JoinRole::Member) => TokenPurpose::Members { uses },
        None => TokenPurpose::Requests {
            role: request.role.parse()?,
            group,
            once: false,
        },
    })
}

fn token_view(id: &str, token: &TokenRecord, now: Timestamp) -> v1::TokenView {
    let used = token.used();
    let (role, group, uses) = match &token.purpose {
        TokenPurpose::Requests { role, group, .. } => {
            (role.as_str(), group.as_ref(), USES_NOT_COUNTED)
        }
        TokenPurpose::Nodes { group, uses } => (JoinRole::Node.as_str(), Some(group), *uses),
        TokenPurpose::Members { uses } => (JoinRole::Member.as_str(), None, *uses),
    };
    let state = if token.revoked {
        "revoked"
    } else if token.expires_at <= now {
        "expired"
    } else if uses != USES_NOT_COUNTED && used >= uses {
        "used"
    } else {
        "valid"
    };
    v1::TokenView {
        id: id.to_owned(),
        name: token.name.clone(),
        role: role.to_owned(),
        group: group.map(GroupName::to_string).unwrap_or_default(),
        created_at: Some(token.created_at.to_proto()),
        expires_at: Some(token.expires_at.to_proto()),
        state: state.to_owned(),
        used,
        uses,
    }
}

/// Identifies one use of a join token, so that a retry of the same request costs no second use.
fn redemption_key(request: &v1::CertifyRequest) -> Digest {
    let signing_request = Digest::of(&request.request);
    let text = format!("{} {} {}", signing_request, request.subject, request.nonce);
    Digest::of(text.as_bytes())
}

/// Builds the change that counts one use of a join token by `holder`.
fn build_redemption(
    token: &Token,
    holder: Holder,
    request: v1::CertifyRequest,
) -> Result<AccessChange, Fault> {
    let id = token.id();
    let hash = token.hash();
    let key = redemption_key(&request);

    // The nonce identifies an agent's installation. It names a group only if the node is
    // ephemeral, which means that it joins and leaves without approval.
    if let Subject::Node(node) = holder.subject
        && let Some(group) = nonce::group(&request.nonce)
    {
        let group = request::parse_group(group)?;
        return Ok(AccessChange::RedeemEphemeral {
            id,
            hash,
            node,
            group,
            key,
        });
    }
    Ok(AccessChange::Redeem {
        id,
        hash,
        subject: request.subject,
        installation: holder.installation,
        key,
    })
}

#[tonic::async_trait]
impl AuthService for Api {
    /// Exchanges a one-time token for a lasting one. Any other caller gets an empty response.
    async fn login(&self, _: Request<v1::LoginRequest>) -> Result<Response<v1::NewToken>, Status> {
        self.confirm_leadership().await?;
        let Privilege::Person { token: (id, _), .. } = caller()?.privilege else {
            return Ok(Response::new(v1::NewToken::default()));
        };
        let purpose = self
            .consensus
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
            self.mint_token(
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
        self.confirm_leadership().await?;
        if let Privilege::Person { token: (id, _), .. } = caller()?.privilege {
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
                token: (id, _),
            } => v1::CallerView {
                name,
                role: role.into(),
                group: group.map(|g| g.to_string()).unwrap_or_default(),
                expires_at: self.consensus.with_state(|state| {
                    state
                        .access
                        .tokens
                        .get(&id)
                        .map(|token| token.expires_at.to_proto())
                }),
                // An operator who provides the certificates also provides their authorities.
                trusted: match self.identity.config.tls.cert_file {
                    Some(_) => self.identity.keys.material().trusted,
                    None => self
                        .consensus
                        .with_state(|state| state.access.trusted_authorities()),
                },
            },
        };
        Ok(Response::new(view))
    }

    async fn create_token(
        &self,
        request: Request<v1::CreateTokenRequest>,
    ) -> Result<Response<v1::NewToken>, Status> {
        let request = self.accept_as_leader(request).await?;
        let purpose = parse_purpose(&request)?;
        let name = parse_token_name(&request.name)?;
        let name = if name.is_empty() {
            purpose.to_string()
        } else {
            name
        };
        let ttl = if request.ttl_ms == 0 {
            DEFAULT_TTL_MS
        } else {
            request.ttl_ms
        };
        if ttl > MAX_TTL_MS {
            let days = MAX_TTL_MS / DAY_MS;
            let fault = Fault::new(
                Code::TOKEN_TTL_INVALID,
                format!("a token counts for at most {days} days"),
            );
            return Err(fault.hint("choose a shorter --ttl").into());
        }
        Ok(Response::new(
            self.mint_token(purpose, name, ttl, None, &request.reason)
                .await?,
        ))
    }

    async fn list_tokens(
        &self,
        _: Request<v1::ListTokensRequest>,
    ) -> Result<Response<v1::ListTokensResponse>, Status> {
        self.confirm_leadership().await?;
        let now = Timestamp::now();
        let tokens = self.consensus.with_state(|state| {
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
        let request = self.accept_as_leader(request).await?;
        self.change_access(
            AccessChange::RevokeToken {
                id: request.id.clone(),
            },
            &request.reason,
        )
        .await?;
        let now = Timestamp::now();
        let view = self.consensus.with_state(|state| {
            state
                .access
                .tokens
                .get(&request.id)
                .map(|token| token_view(&request.id, token, now))
        });
        Ok(Response::new(view.unwrap_or_default()))
    }

    /// Issues the first certificate of a machine, in exchange for one use of a join token.
    async fn certify(
        &self,
        request: Request<v1::CertifyRequest>,
    ) -> Result<Response<v1::Certificate>, Status> {
        let request = self.accept_as_leader(request).await?;
        let token: Token = request.token.parse()?;
        let subject: Subject = request.subject.parse()?;

        // Callers without a token must not cause signatures or log entries.
        let id = token.id();
        let hash = token.hash();
        self.consensus
            .with_state(|state| state.access.find(&id, &hash, Timestamp::now()).map(drop))?;
        let holder = match subject {
            Subject::Node(node) => Holder::agent(node, &request.nonce),
            member @ Subject::Member(_) => member.into(),
        };

        // Issue the certificate first, so that an invalid request does not use up the token.
        let certificate = self.issue_certificate(&holder, &request.request, &request.hosts)?;
        let change = build_redemption(&token, holder, request)?;
        self.change_access(change, NO_REASON).await?;
        Ok(Response::new(certificate))
    }

    /// Issues a new certificate to a registered node.
    async fn renew(
        &self,
        request: Request<v1::RenewRequest>,
    ) -> Result<Response<v1::Certificate>, Status> {
        let request = self.accept_as_leader(request).await?;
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

        let holder = self
            .consensus
            .with_state(|state| Some(Holder::agent(node.clone(), &state.nodes.get(&node)?.nonce)));
        let holder = holder.ok_or_else(|| {
            Fault::new(
                Code::NODE_NOT_FOUND,
                format!("node {node} is not registered"),
            )
            .hint("kctl node list")
        })?;
        let no_hosts: &[String] = &[];
        Ok(Response::new(self.issue_certificate(
            &holder,
            &request.request,
            no_hosts,
        )?))
    }

    /// Takes one of a rotation's two steps: adds a new authority, or retires the former ones.
    async fn rotate_authority(
        &self,
        request: Request<v1::RotateAuthorityRequest>,
    ) -> Result<Response<v1::AuthorityView>, Status> {
        let request = self.accept_as_leader(request).await?;
        let current = self.authority()?;
        if request.retire {
            self.wait_for_renewals(request.force).await?;
            self.change_access(AccessChange::RetireAuthorities, &request.reason)
                .await?;
        } else {
            let new = self.next_authority(&current, &request).await?;
            let authority = self.identity.seal(new).await?;
            self.change_access(AccessChange::AddAuthority { authority }, &request.reason)
                .await?;
        }
        let trusted = self
            .consensus
            .with_state(|state| state.access.trusted_authorities());
        Ok(Response::new(v1::AuthorityView { trusted }))
    }

    /// Takes one step towards an encrypted cluster. The first call creates the authority. A later
    /// one makes credentials required, once every machine has a certificate.
    async fn encrypt(
        &self,
        request: Request<v1::EncryptRequest>,
    ) -> Result<Response<v1::EncryptResponse>, Status> {
        let v1::EncryptRequest { reason, force } = self.accept_as_leader(request).await?;
        let (had_authority, requires_credentials) = self
            .consensus
            .with_state(|state| (state.access.is_secured(), state.access.required));
        // Only the response to the first call has the administrator's token.
        let token = if had_authority {
            String::new()
        } else {
            self.begin_encryption(&reason).await?.to_string()
        };

        let machines_without_certificate = if requires_credentials {
            Vec::new()
        } else {
            self.machines_without_newest_certificate(force).await?
        };
        if had_authority && !requires_credentials && machines_without_certificate.is_empty() {
            self.change_access(AccessChange::Require, &reason).await?;
        }
        let trusted = self
            .consensus
            .with_state(|state| state.access.trusted_authorities());
        Ok(Response::new(v1::EncryptResponse {
            token,
            trusted,
            plain: machines_without_certificate,
        }))
    }
}
