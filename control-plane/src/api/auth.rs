//! Tokens of people, scripts and joining machines, and certificates of machines.

use kctl_net::tls::{Authority, LIFETIME, Token, fingerprint};
use kctl_shared::certificate::{Holder, JoinRole, Subject, UNLIMITED_USES};
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::name::{GroupName, NodeId};
use kctl_shared::nonce;
use kctl_shared::proto::v1::{self, auth_service_server::AuthService};
use kctl_shared::time::Timestamp;
use tonic::{Request, Response, Status};

use super::{Api, request};
use crate::access::{Caller, Privilege, caller};
use crate::state::access::{AccessChange, Role, TokenPurpose, TokenRecord as Record, not_secured};
use crate::state::{ClusterState, Command};

/// How long the token of a login counts: as long as nodes may be off, so that its owner still gets in when they return.
const LOGIN_MS: u64 = 90 * 86_400_000;
/// How long a token counts if its creator does not say, and at most.
const TTL_MS: (u64, u64) = (3_600_000, 5 * 365 * 86_400_000);
/// Most machines that may join with one token.
const MAX_USES: u32 = 10_000;
/// Characters of a token's name.
const MAX_NAME: usize = 100;

impl Api {
    async fn change_access(&self, change: AccessChange, reason: &str) -> Result<(), Fault> {
        let reason = request::reason(reason)?;
        self.propose(Command::ChangeAccess {
            change: Box::new(change),
            reason,
        })
        .await
        .map(drop)
    }

    /// Creates a token and answers with its secret. `replaces`: the id of a token that ends with that.
    async fn mint(
        &self,
        purpose: TokenPurpose,
        name: String,
        ttl_ms: u64,
        replaces: Option<String>,
        reason: &str,
    ) -> Result<v1::NewToken, Fault> {
        let members = match purpose {
            TokenPurpose::Requests { .. } => Vec::new(),
            TokenPurpose::Nodes { .. } | TokenPurpose::Members { .. } => {
                self.authority()?;
                let members = self.consensus.members();
                // The leader first: it answers at once.
                let (this, others): (Vec<_>, Vec<_>) = members
                    .into_iter()
                    .partition(|(id, _)| *id == self.consensus.id());
                this.into_iter()
                    .chain(others)
                    .map(|(_, member)| member.address.encrypted().grpc)
                    .collect()
            }
        };
        let pin = self.identity.issuer()?;
        let token = Token::new(rand::random(), pin, members);
        let record = Record::new(token.hash(), purpose, name, Timestamp::now(), ttl_ms);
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

    /// The authority that issues certificates.
    fn authority(&self) -> Result<Authority, Fault> {
        self.identity.authority()?.ok_or_else(|| {
            if !self.consensus.with_state(|s| s.access.is_secured()) {
                return not_secured();
            }
            let message = "this cluster issues no certificates: its operator provides them";
            Fault::new(Code::NO_AUTHORITY, message).hint("set cert_file and key_file in [tls]")
        })
    }

    fn issue(
        &self,
        holder: &Holder,
        request: &[u8],
        hosts: &[String],
    ) -> Result<v1::Certificate, Fault> {
        let chain = self.authority()?.issue(holder, request, hosts, LIFETIME)?;
        let trusted = self.consensus.with_state(|s| s.access.trusted());
        Ok(v1::Certificate { chain, trusted })
    }
}

fn name_of(text: &str) -> Result<String, Fault> {
    if text.chars().count() > MAX_NAME || text.chars().any(char::is_control) {
        let message = format!("the name of a token is one line of at most {MAX_NAME} characters");
        return Err(Fault::new(Code::TOKEN_NAME_INVALID, message).hint("choose a shorter --name"));
    }
    Ok(text.to_owned())
}

fn purpose(r: &v1::CreateTokenRequest) -> Result<TokenPurpose, Fault> {
    let uses = r.uses.max(1);
    if uses > MAX_USES && !(r.role == JoinRole::Node && uses == UNLIMITED_USES) {
        return Err(Fault::new(
            Code::TOKEN_USES_INVALID,
            format!("at most {MAX_USES} machines can join with one token"),
        )
        .hint("choose a lower --uses; for nodes also: --uses unlimited"));
    }
    let group = if r.group.is_empty() {
        None
    } else {
        Some(request::group(&r.group)?)
    };
    Ok(match JoinRole::parse(&r.role) {
        Some(JoinRole::Node) => TokenPurpose::Nodes {
            group: request::group(&r.group)?,
            uses,
        },
        Some(JoinRole::Member) => TokenPurpose::Members { uses },
        None => TokenPurpose::Requests {
            role: r.role.parse()?,
            group,
            once: false,
        },
    })
}

fn view(id: &str, token: &Record, now: Timestamp) -> v1::TokenView {
    let used = token.used();
    let (role, group, uses) = match &token.purpose {
        TokenPurpose::Requests { role, group, .. } => (role.as_str(), group.as_ref(), 0),
        TokenPurpose::Nodes { group, uses } => (JoinRole::Node.as_str(), Some(group), *uses),
        TokenPurpose::Members { uses } => (JoinRole::Member.as_str(), None, *uses),
    };
    let state = match token {
        token if token.revoked => "revoked",
        token if token.expires_at <= now => "expired",
        _ if uses > 0 && used >= uses => "used",
        _ => "valid",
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

#[tonic::async_trait]
impl AuthService for Api {
    async fn login(&self, _: Request<v1::LoginRequest>) -> Result<Response<v1::NewToken>, Status> {
        self.as_leader().await?;
        let Privilege::Person { token: (id, _), .. } = caller()?.right else {
            return Ok(Response::new(v1::NewToken::default()));
        };
        let purpose = self
            .consensus
            .with_state(|s| s.access.tokens.get(&id).map(|t| t.purpose.clone()));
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
            self.mint(purpose, "administrator".into(), LOGIN_MS, Some(id), "")
                .await?,
        ))
    }

    async fn logout(
        &self,
        _: Request<v1::LogoutRequest>,
    ) -> Result<Response<v1::LogoutResponse>, Status> {
        self.as_leader().await?;
        if let Privilege::Person { token: (id, _), .. } = caller()?.right {
            self.change_access(AccessChange::RevokeToken { id }, "")
                .await?;
        }
        Ok(Response::new(v1::LogoutResponse {}))
    }

    async fn who_am_i(
        &self,
        _: Request<v1::WhoAmIRequest>,
    ) -> Result<Response<v1::CallerView>, Status> {
        let Caller { name, right } = caller()?;
        let view = match right {
            Privilege::All | Privilege::Open => v1::CallerView {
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
                expires_at: self.consensus.with_state(|s| {
                    s.access
                        .tokens
                        .get(&id)
                        .map(|token| token.expires_at.to_proto())
                }),
                trusted: match self.identity.config.tls.cert_file {
                    Some(_) => self.identity.keys.material().trusted,
                    None => self.consensus.with_state(|s| s.access.trusted()),
                },
            },
        };
        Ok(Response::new(view))
    }

    async fn create_token(
        &self,
        r: Request<v1::CreateTokenRequest>,
    ) -> Result<Response<v1::NewToken>, Status> {
        let r = self.on_leader(r).await?;
        let purpose = purpose(&r)?;
        let name = name_of(&r.name)?;
        let name = if name.is_empty() {
            purpose.to_string()
        } else {
            name
        };
        let ttl = if r.ttl_ms == 0 { TTL_MS.0 } else { r.ttl_ms };
        if ttl > TTL_MS.1 {
            let days = TTL_MS.1 / 86_400_000;
            let fault = Fault::new(
                Code::TOKEN_TTL_INVALID,
                format!("a token counts for at most {days} days"),
            );
            return Err(fault.hint("choose a shorter --ttl").into());
        }
        Ok(Response::new(
            self.mint(purpose, name, ttl, None, &r.reason).await?,
        ))
    }

    async fn list_tokens(
        &self,
        _: Request<v1::ListTokensRequest>,
    ) -> Result<Response<v1::ListTokensResponse>, Status> {
        self.as_leader().await?;
        let now = Timestamp::now();
        let tokens = self.consensus.with_state(|s| {
            s.access
                .tokens
                .iter()
                .map(|(id, token)| view(id, token, now))
                .collect()
        });
        Ok(Response::new(v1::ListTokensResponse { tokens }))
    }

    async fn revoke_token(
        &self,
        r: Request<v1::RevokeTokenRequest>,
    ) -> Result<Response<v1::TokenView>, Status> {
        let r = self.on_leader(r).await?;
        self.change_access(AccessChange::RevokeToken { id: r.id.clone() }, &r.reason)
            .await?;
        let now = Timestamp::now();
        let shown = |s: &ClusterState| {
            s.access
                .tokens
                .get(&r.id)
                .map(|token| view(&r.id, token, now))
        };
        Ok(Response::new(
            self.consensus.with_state(shown).unwrap_or_default(),
        ))
    }

    async fn certify(
        &self,
        r: Request<v1::CertifyRequest>,
    ) -> Result<Response<v1::Certificate>, Status> {
        let r = self.on_leader(r).await?;
        let token: Token = r.token.parse()?;
        let subject: Subject = r.subject.parse()?;
        // Callers without a token must not cause signatures or log entries.
        let id = token.id();
        let hash = token.hash();
        self.consensus
            .with_state(|s| s.access.find(&id, &hash, Timestamp::now()).map(drop))?;
        let holder = match subject {
            Subject::Node(node) => Holder::agent(node, &r.nonce),
            member @ Subject::Member(_) => member.into(),
        };
        // Issued first, so that a request that cannot be served costs no use.
        let certificate = self.issue(&holder, &r.request, &r.hosts)?;
        let key =
            Digest::of(format!("{} {} {}", Digest::of(&r.request), r.subject, r.nonce).as_bytes());
        let change = match (holder.subject, nonce::group(&r.nonce)) {
            (Subject::Node(node), Some(group)) => {
                let group = request::group(group)?;
                AccessChange::RedeemEphemeral {
                    id,
                    hash,
                    node,
                    group,
                    key,
                }
            }
            _ => AccessChange::Redeem {
                id,
                hash,
                subject: r.subject,
                installation: holder.installation,
                key,
            },
        };
        self.change_access(change, "").await?;
        Ok(Response::new(certificate))
    }

    async fn renew(
        &self,
        r: Request<v1::RenewRequest>,
    ) -> Result<Response<v1::Certificate>, Status> {
        let r = self.on_leader(r).await?;
        let caller = caller()?;
        let node = match caller.node() {
            Some(node) => node.clone(),
            // While encryption is being turned on, agents have no certificates yet.
            None if caller.right == Privilege::All => NodeId::parse(&r.node)?,
            None => {
                return Err(
                    Fault::new(Code::NOT_ALLOWED, "only nodes get new certificates here").into(),
                );
            }
        };
        let registered =
            |s: &ClusterState| Some(Holder::agent(node.clone(), &s.nodes.get(&node)?.nonce));
        let holder = self.consensus.with_state(registered).ok_or_else(|| {
            Fault::new(
                Code::NODE_NOT_FOUND,
                format!("node {node} is not registered"),
            )
            .hint("kctl node list")
        })?;
        Ok(Response::new(self.issue(&holder, &r.request, &[])?))
    }

    async fn rotate_authority(
        &self,
        r: Request<v1::RotateAuthorityRequest>,
    ) -> Result<Response<v1::AuthorityView>, Status> {
        let r = self.on_leader(r).await?;
        let before = self.authority()?;
        if r.retire {
            self.changed_over(r.force).await?;
            self.change_access(AccessChange::RetireAuthorities, &r.reason)
                .await?;
        } else {
            let new = self.successor(&before, &r).await?;
            let authority = self.identity.seal(new).await?;
            self.change_access(AccessChange::AddAuthority { authority }, &r.reason)
                .await?;
        }
        let trusted = self.consensus.with_state(|s| s.access.trusted());
        Ok(Response::new(v1::AuthorityView { trusted }))
    }

    async fn encrypt(
        &self,
        r: Request<v1::EncryptRequest>,
    ) -> Result<Response<v1::EncryptResponse>, Status> {
        let v1::EncryptRequest { reason, force } = self.on_leader(r).await?;
        let (is_secured, is_required) = self
            .consensus
            .with_state(|s| (s.access.is_secured(), s.access.required));
        let mut token = String::new();
        if !is_secured {
            self.levels.require(Level::TWO).await?;
            self.agents_can_encrypt()?;
            let authority = Authority::new(None)?;
            let pin = fingerprint(&authority.certificate)?;
            let first = Token::new(rand::random(), Some(pin), Vec::new());
            let purpose = TokenPurpose::Requests {
                role: Role::Admin,
                group: None,
                once: false,
            };
            let now = Timestamp::now();
            let record = Record::new(first.hash(), purpose, "administrator".into(), now, LOGIN_MS);
            let authority = Some(self.identity.seal(authority).await?);
            let change = AccessChange::Secure {
                authority,
                id: first.id(),
                token: record,
                required: false,
            };
            self.change_access(change, &reason).await?;
            token = first.to_string();
        }
        let plain = if is_required {
            Vec::new()
        } else {
            self.behind(force).await?
        };
        if is_secured && !is_required && plain.is_empty() {
            self.change_access(AccessChange::Require, &reason).await?;
        }
        let trusted = self.consensus.with_state(|s| s.access.trusted());
        Ok(Response::new(v1::EncryptResponse {
            token,
            trusted,
            plain,
        }))
    }
}
