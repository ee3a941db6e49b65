//! The certificates of this member: where they come from at its first start, and how they are renewed.
//!
//! | The member | gets its first certificate from |
//! |---|---|
//! | has certificates in its configuration | those files |
//! | starts a cluster | a new authority, or the one in its configuration |
//! | joins a cluster | the leader, for a token |
//! | knows the cluster's authority | itself |
//!
//! Every member has the sealed key of the authority in its replicated state, so it renews its certificate by itself.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kctl_net::network::Network;
use kctl_net::tls::{
    self, Authority, Keys, Material, Token, fingerprint, join_token, read, write_private,
};
use kctl_shared::certificate::Subject;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::time::Timestamp;
use tokio_util::sync::CancellationToken;

use super::CertificateNames;
use crate::config::{Config, TlsFiles};
use crate::membership::levels::Levels;
use crate::raft::Consensus;
use crate::state::Command;
use crate::state::access::{
    AccessChange, Role, SealedAuthority, TokenPurpose, TokenRecord as Record,
};
use crate::vault::Vault;

/// In the data directory: the member's certificate and key.
const CERTIFICATES: &str = "certificates";
/// In the data directory: a new authority, until the cluster has stored it.
const FOUNDING: &str = "authority";
/// In the data directory: the first administrator's token, until it was used. An empty file asks the leader for a new one.
const ADMIN_TOKEN: &str = "admin-token";
/// How often a member checks whether something has to be renewed.
pub const CHECK: Duration = Duration::from_secs(2);
/// How long the first administrator may take to log in. Afterwards there is another token.
const FIRST_LOGIN_MS: u64 = 86_400_000;
/// How long a token counts that the operator chose in a file.
const CHOSEN_MS: u64 = 365 * 86_400_000;
/// Keeps the key of the authority apart from other sealed data.
const ABOUT: &str = "certificate authority";

#[derive(Clone, Debug)]
pub struct MemberIdentity {
    pub config: Arc<Config>,
    pub consensus: Consensus,
    pub vault: Vault,
    pub keys: Keys,
    pub levels: Levels,
}

/// The certificates that the member can use at once.
///
/// # Errors
/// `CERTIFICATE_INVALID`.
pub fn stored(config: &Config) -> Result<Material, Fault> {
    match &config.tls.cert_file {
        Some(_) => configured(config),
        None => Ok(Material::load(&config.data_dir.join(CERTIFICATES))?.unwrap_or_default()),
    }
}

/// Keeps certificates for the member's next start.
///
/// # Errors
/// `CERTIFICATE_INVALID`.
pub fn store(config: &Config, material: &Material) -> Result<(), Fault> {
    material.save(&config.data_dir.join(CERTIFICATES))
}

/// Whether the member has run before.
pub fn has_store(config: &Config) -> bool {
    config.data_dir.join("state").exists()
}

fn configured(config: &Config) -> Result<Material, Fault> {
    let TlsFiles {
        cert_file,
        key_file,
        ca_file,
        ..
    } = &config.tls;
    Material::from_files(
        cert_file.as_deref(),
        key_file.as_deref(),
        ca_file.as_deref(),
    )
}

/// Gets the first certificate of a new member of an encrypted cluster.
///
/// # Errors
/// `JOIN_TOKEN_REQUIRED`, why the cluster refuses a token, `CERTIFICATE_INVALID`.
pub async fn begin(config: &Config, keys: &Keys, network: Arc<dyn Network>) -> Result<(), Fault> {
    if keys.can_serve() || !config.is_encrypted() || has_store(config) {
        return Ok(());
    }
    let material = if config.join.is_none() {
        let authority = founding(config)?;
        let own = CertificateNames::of(config)?.certify(config.id, &authority)?;
        Material {
            trusted: authority.certificate,
            always: true,
            ..own
        }
    } else {
        let Some(token) = join_token(config.join_token.as_deref())? else {
            return Err(Fault::new(
                Code::JOIN_TOKEN_REQUIRED,
                "this member needs a token to join an encrypted cluster",
            )
            .hint(
                "on a machine with kctl: kctl cluster token create; then set KCTL_JOIN_TOKEN here",
            ));
        };
        let names = CertificateNames::of(config)?;
        let material = tls::certify(
            network,
            &token,
            &Subject::Member(config.id),
            names.all(),
            String::new(),
        )
        .await?;
        names.check(&material)?;
        material
    };
    keys.replace(material.clone())?;
    store(config, &material)
}

/// The authority of a new cluster.
fn founding(config: &Config) -> Result<Authority, Fault> {
    let files = &config.tls;
    if let (Some(certificate), Some(key)) = (&files.ca_file, &files.ca_key_file) {
        return Authority::given(&read(certificate)?, read(key)?);
    }
    let path = config.data_dir.join(FOUNDING);
    if let Some(authority) = std::fs::read(&path)
        .ok()
        .and_then(|text| serde_json::from_slice(&text).ok())
    {
        return Ok(authority);
    }
    if config.members()?.len() > 1 {
        return Err(Fault::new(
            Code::CONFIG_INVALID,
            "members that start a cluster together need a common authority",
        )
        .hint(
            "start one member and let the others join it, or set ca_file and ca_key_file in [tls]",
        ));
    }
    let authority = Authority::new(None)?;
    let text = serde_json::to_vec(&authority).unwrap_or_default();
    write_private(&path, &text).map_err(|e| {
        Fault::new(
            Code::CERTIFICATE_INVALID,
            format!("cannot write {}: {e}", path.display()),
        )
    })?;
    Ok(authority)
}

impl MemberIdentity {
    fn file(&self, name: &str) -> PathBuf {
        self.config.data_dir.join(name)
    }

    fn adopt(&self, material: Material) -> Result<(), Fault> {
        self.keys.replace(material.clone())?;
        material.save(&self.file(CERTIFICATES))
    }

    /// Adopts a certificate for a new key of this member, issued by itself.
    fn certify_itself(&self, authority: &Authority, trusted: String) -> Result<(), Fault> {
        let own = CertificateNames::of(&self.config)?.certify(self.config.id, authority)?;
        self.adopt(Material {
            trusted,
            always: self.needs_tls(),
            ..own
        })
    }

    /// Whether to dial `http://` addresses with TLS too. Before credentials are required, some members may not speak it yet.
    fn needs_tls(&self) -> bool {
        self.config.is_encrypted() || self.consensus.with_state(|s| s.access.required)
    }

    /// Issues this member's certificate, if it has none that counts but knows the cluster's authority: after a restore, if the
    /// member was off for long, or if its names have changed.
    ///
    /// # Errors
    /// `NOT_SECURED` if only the configuration asks for encryption, `SEALING_KEY_WRONG`, `CERTIFICATE_INVALID`.
    pub fn catch_up(&self) -> Result<(), Fault> {
        let has_names = self.config.tls.cert_file.is_some()
            || CertificateNames::of(&self.config)?.fit(&self.keys.material());
        if has_names && self.keys.can_serve() && self.keys.expired_at().is_none() {
            return Ok(());
        }
        match self.authority()? {
            Some(authority) => self.certify_itself(
                &authority,
                self.consensus.with_state(|s| s.access.trusted()),
            ),
            None if self.config.is_encrypted() && !self.keys.can_serve() => {
                let message = "the configuration has https:// addresses, but this member's cluster is not encrypted";
                Err(Fault::new(Code::NOT_SECURED, message).hint(
                    "keep the http:// addresses, start all members, then: kctl cluster encrypt",
                ))
            }
            None => Ok(()),
        }
    }

    /// The authority that issues certificates now, with its key. `None` if the cluster has none.
    ///
    /// # Errors
    /// `SEALING_KEY_WRONG`.
    pub fn authority(&self) -> Result<Option<Authority>, Fault> {
        let Some(sealed) = self
            .consensus
            .with_state(|s| s.access.authorities.last().cloned())
        else {
            return Ok(None);
        };
        let key = self.vault.unseal(ABOUT, &sealed.key)?;
        let key = String::from_utf8(key).unwrap_or_default();
        Ok(Some(Authority {
            certificate: sealed.certificate,
            cross: sealed.cross,
            key,
        }))
    }

    /// # Errors
    /// `NO_QUORUM`, `INTERNAL`.
    pub async fn seal(&self, authority: Authority) -> Result<SealedAuthority, Fault> {
        let key = self.vault.seal(ABOUT, authority.key.as_bytes()).await?;
        let Authority {
            certificate, cross, ..
        } = authority;
        Ok(SealedAuthority {
            certificate,
            cross,
            key,
            since: Timestamp::now(),
        })
    }

    /// Renews what is old, until `shutdown`.
    pub async fn keep(self, shutdown: CancellationToken) {
        loop {
            if let Err(fault) = self.keep_administrator().await {
                tracing::warn!(%fault, "cannot make a token for the administrator; retrying");
            }
            if let Err(fault) = self.adopt_node_tokens().await {
                tracing::warn!(%fault, "cannot use a token of [node_tokens]; retrying");
            }
            let renewed = self.renew();
            self.keys.record_renewal(&renewed);
            if let Err(fault) = renewed {
                tracing::warn!(%fault, "cannot renew this member's certificate; retrying");
            }
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(CHECK) => {}
            }
        }
    }

    /// Hash of the authority that issues certificates now.
    pub fn issuer(&self) -> Result<Option<Digest>, Fault> {
        self.consensus
            .with_state(|s| s.access.issuer().map(fingerprint).transpose())
    }

    async fn keep_administrator(&self) -> Result<(), Fault> {
        let now = Timestamp::now();
        let (is_required, has_admin) = self.consensus.with_state(|s| {
            let is_admin = |token: &Record| {
                let admin = matches!(
                    token.purpose,
                    TokenPurpose::Requests {
                        role: Role::Admin,
                        group: None,
                        ..
                    }
                );
                admin && token.is_valid(now)
            };
            (s.access.required, s.access.tokens.values().any(is_admin))
        });
        let is_secured = self.consensus.with_state(|s| s.access.is_secured());
        let is_asked = is_secured
            && self
                .file(ADMIN_TOKEN)
                .metadata()
                .is_ok_and(|file| file.len() == 0);
        if (is_asked || self.needs_tls() && !has_admin)
            && self.consensus.watch_leadership().borrow().is_leader
        {
            self.appoint(is_secured).await?;
        }
        if is_required {
            self.tidy();
        }
        // Followers seal the dashboard's sessions, but cannot create the key.
        if is_required && self.consensus.watch_leadership().borrow().is_leader {
            self.vault.prepare().await?;
        }
        Ok(())
    }

    fn renew(&self) -> Result<(), Fault> {
        if self.config.tls.cert_file.is_some() {
            return self.keys.replace(configured(&self.config)?);
        }
        let trusted = self.consensus.with_state(|s| s.access.trusted());
        if trusted.is_empty() {
            return Ok(());
        }

        let now = self.keys.material();
        let is_current = self.consensus.with_state(|s| {
            s.access
                .issuer()
                .is_some_and(|own| now.chain.ends_with(own))
        });
        if !is_current || self.keys.are_old() || !CertificateNames::of(&self.config)?.fit(&now) {
            if let Some(authority) = self.authority()? {
                self.certify_itself(&authority, trusted)?;
                tracing::info!("renewed this member's certificate");
            }
            return Ok(());
        }
        let always = self.needs_tls();
        if now.trusted != trusted || now.always != always {
            self.adopt(Material {
                trusted,
                always,
                ..now
            })?;
        }
        Ok(())
    }

    /// Creates a token for the first administrator. In a new cluster, also makes credentials necessary.
    async fn appoint(&self, is_secured: bool) -> Result<(), Fault> {
        self.levels.require(Level::TWO).await?;
        let founding = if is_secured || self.config.tls.cert_file.is_some() {
            None
        } else {
            Some(founding(&self.config)?)
        };
        let pin = match &founding {
            Some(authority) => Some(fingerprint(&authority.certificate)?),
            None => self.issuer()?,
        };

        let chosen = self
            .config
            .tls
            .admin_token_file
            .as_deref()
            .filter(|_| !is_secured);
        let token: Token = match chosen {
            Some(path) => read(path)?.parse()?,
            None => Token::new(rand::random(), pin, Vec::new()),
        };
        let (once, lasts) = if chosen.is_some() {
            (false, CHOSEN_MS)
        } else {
            (true, FIRST_LOGIN_MS)
        };
        let purpose = TokenPurpose::Requests {
            role: Role::Admin,
            group: None,
            once,
        };
        let record = Record::new(
            token.hash(),
            purpose,
            "first administrator".into(),
            Timestamp::now(),
            lasts,
        );

        let id = token.id();
        let change = if is_secured {
            AccessChange::CreateToken { id, token: record }
        } else {
            let authority = match founding {
                Some(authority) => Some(self.seal(authority).await?),
                None => None,
            };
            AccessChange::Secure {
                authority,
                id,
                token: record,
                required: true,
            }
        };

        if chosen.is_none() {
            // First, so that a crash cannot lose it.
            let written = write_private(&self.file(ADMIN_TOKEN), format!("{token}\n").as_bytes());
            written.map_err(|e| {
                Fault::new(
                    Code::IO,
                    format!("cannot write the first administrator's token: {e}"),
                )
            })?;
        }

        self.commit(change).await?;
        drop(std::fs::remove_file(self.file(FOUNDING)));

        if chosen.is_none() {
            let url = self.config.address()?.encrypted().grpc;
            let ca_file = self.config.tls.ca_file.as_ref().filter(|_| pin.is_none());
            let ca = ca_file
                .map(|path| format!(" --ca-file {}", path.display()))
                .unwrap_or_default();
            // Not in the log, which others may read.
            println!(
                "To administer the cluster, log in once within a day:\n  kctl auth login {url}{ca} --token {token}"
            );
        }
        Ok(())
    }

    pub(super) async fn commit(&self, change: AccessChange) -> Result<(), Fault> {
        let command = Command::ChangeAccess {
            change: Box::new(change),
            reason: String::new(),
        };
        self.levels.require(command.level()).await?;
        let outcome = self.consensus.propose(vec![command]).await;
        let outcome = outcome.map_err(|e| Fault::new(Code::NO_QUORUM, e.to_string()))?;
        outcome
            .into_iter()
            .try_for_each(|outcome| outcome.map(drop))
    }

    /// Deletes the file with the first administrator's token once it was used.
    fn tidy(&self) {
        let path = self.file(ADMIN_TOKEN);
        let Some(token) = std::fs::read_to_string(&path)
            .ok()
            .and_then(|text| text.parse::<Token>().ok())
        else {
            return;
        };
        let counts = |s: &crate::state::ClusterState| {
            s.access
                .find(&token.id(), &token.hash(), Timestamp::now())
                .is_ok()
        };
        if !self.consensus.with_state(counts) {
            drop(std::fs::remove_file(path));
        }
    }
}
