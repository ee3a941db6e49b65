//! The certificates of this member: where they come from at its first start, and how they are
//! renewed.
//!
//! | The member | gets its first certificate from |
//! |---|---|
//! | has certificates in its configuration | those files |
//! | starts a cluster | a new authority, or the one in its configuration |
//! | joins a cluster | the leader, for a token |
//! | knows the cluster's authority | itself |
//!
//! The replicated state has the encrypted key of the cluster's certificate authority, so every
//! member renews its own certificate in [`MemberIdentity::run`]. On the leader, that task also
//! creates the first administrator's token, and registers the tokens of `[node_tokens]` in the
//! configuration.
//!
//! [`Material`] is a certificate with its key and the trusted authorities. Its flag `always` means
//! that even `http://` addresses are dialled with TLS. [`Keys`] holds the material that is in use.

mod admin_token;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kctl_net::network::Network;
use kctl_net::tls::{
    self, Authority, Keys, Material, fingerprint, join_token, read, write_private,
};
use kctl_protocol::certificate::CertificateSubject;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::time::Timestamp;
use kctl_raft::Consensus;
use kctl_state::state::Command;
use kctl_state::state::access::{AccessChange, SealedAuthority};
use kctl_storage::vault::Vault;
use tokio_util::sync::CancellationToken;

use super::CertificateNames;
use crate::config::{MemberConfig, MemberTlsFiles};

/// In the data directory: the member's certificate and key.
const CERTIFICATES_FILE: &str = "certificates";
/// In the data directory: a new authority, until the cluster has stored it.
const NEW_AUTHORITY_FILE: &str = "authority";
/// How often a member checks whether something has to be renewed.
pub const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Keeps the key of the authority apart from other sealed data.
const SEALING_CONTEXT: &str = "certificate authority";

#[derive(Clone, Debug)]
pub struct MemberIdentity {
    pub config: Arc<MemberConfig>,
    pub consensus: Consensus,
    pub vault: Vault,
    pub keys: Keys,
}

/// Loads the configured certificates, or else the saved ones. A new member gets empty material.
///
/// # Errors
/// `CERTIFICATE_INVALID`.
pub fn load_certificates(config: &MemberConfig) -> Result<Material, Fault> {
    match &config.tls.cert_file {
        Some(_) => load_configured_certificates(config),
        None => Ok(Material::load(&config.data_dir.join(CERTIFICATES_FILE))?.unwrap_or_default()),
    }
}

/// Keeps certificates for the member's next start.
///
/// # Errors
/// `CERTIFICATE_INVALID`.
pub fn save_certificates(config: &MemberConfig, material: &Material) -> Result<(), Fault> {
    material.save(&config.data_dir.join(CERTIFICATES_FILE))
}

/// Whether the member has run before.
pub fn has_store(config: &MemberConfig) -> bool {
    config.data_dir.join("state").exists()
}

fn load_configured_certificates(config: &MemberConfig) -> Result<Material, Fault> {
    let MemberTlsFiles {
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
pub(crate) async fn obtain_first_certificate(
    config: &MemberConfig,
    keys: &Keys,
    network: Arc<dyn Network>,
) -> Result<(), Fault> {
    let has_certificate = keys.can_serve();
    if has_certificate || !config.is_encrypted() {
        return Ok(());
    }
    // A member that has run before knows the authority, and uses `reissue_if_unusable` instead.
    if has_store(config) {
        return Ok(());
    }

    let material = if config.join.is_none() {
        // This member starts the cluster, so it signs its own certificate.
        let authority = load_or_create_authority(config)?;
        let issued = CertificateNames::from_config(config)?.certify(config.id, &authority)?;
        Material {
            trusted: authority.certificate,
            always: true,
            ..issued
        }
    } else {
        request_certificate_from_cluster(config, network).await?
    };
    keys.replace(material.clone())?;
    save_certificates(config, &material)
}

/// Exchanges the join token of a new member for its certificate.
async fn request_certificate_from_cluster(
    config: &MemberConfig,
    network: Arc<dyn Network>,
) -> Result<Material, Fault> {
    let Some(token) = join_token(config.join_token.as_deref())? else {
        return Err(Fault::new(
            Code::JOIN_TOKEN_REQUIRED,
            "this member needs a token to join an encrypted cluster",
        )
        .hint("on a machine with kctl: kctl cluster token create; then set KCTL_JOIN_TOKEN here"));
    };
    let names = CertificateNames::from_config(config)?;
    let subject = CertificateSubject::Member(config.id);
    // Only agents identify their installation with a nonce.
    let nonce = String::new();
    let material = tls::request_certificate(network, &token, &subject, names.all(), nonce).await?;
    names.check(&material)?;
    Ok(material)
}

/// Returns the authority of a new cluster: the configured one, the one that an earlier start
/// saved, or a new one.
fn load_or_create_authority(config: &MemberConfig) -> Result<Authority, Fault> {
    let files = &config.tls;
    if let Some(certificate) = &files.ca_file
        && let Some(key) = &files.ca_key_file
    {
        return Authority::from_pem(&read(certificate)?, read(key)?);
    }

    let path = config.data_dir.join(NEW_AUTHORITY_FILE);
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

    /// Uses the certificates from now on, and saves them for the next start.
    fn use_and_save(&self, material: Material) -> Result<(), Fault> {
        self.keys.replace(material.clone())?;
        material.save(&self.file(CERTIFICATES_FILE))
    }

    /// Creates a new key for this member, certifies it with `authority`, and switches to it.
    /// `trusted` has the PEM certificates of all authorities that the member accepts.
    fn issue_own_certificate(&self, authority: &Authority, trusted: String) -> Result<(), Fault> {
        let issued =
            CertificateNames::from_config(&self.config)?.certify(self.config.id, authority)?;
        self.use_and_save(Material {
            trusted,
            always: self.requires_credentials(),
            ..issued
        })
    }

    /// Whether callers need credentials. Only then do all members speak TLS for certain, so only
    /// then may this one dial `http://` addresses with TLS.
    fn requires_credentials(&self) -> bool {
        self.config.is_encrypted() || self.consensus.with_state(|state| state.access.required)
    }

    /// Issues this member's certificate, if it has no valid one but knows the cluster's authority:
    /// after a restore, if the member was off for long, or if its names have changed.
    ///
    /// # Errors
    /// `NOT_SECURED` if only the configuration asks for encryption, `SEALING_KEY_WRONG`,
    /// `CERTIFICATE_INVALID`.
    pub fn reissue_if_unusable(&self) -> Result<(), Fault> {
        if self.has_usable_certificate()? {
            return Ok(());
        }

        match self.authority()? {
            Some(authority) => self.issue_own_certificate(
                &authority,
                self.consensus
                    .with_state(|state| state.access.trusted_authorities()),
            ),
            None if self.config.is_encrypted() && !self.keys.can_serve() => {
                let message = "the configuration has https:// addresses, but this member's \
                    cluster is not encrypted";
                Err(Fault::new(Code::NOT_SECURED, message).hint(
                    "keep the http:// addresses, start all members, then: kctl cluster encrypt",
                ))
            }
            // Without an authority, the member cannot issue a certificate, and keeps what it has.
            None => Ok(()),
        }
    }

    fn has_usable_certificate(&self) -> Result<bool, Fault> {
        // The operator is responsible for the names in a configured certificate.
        let has_right_host_names = self.config.tls.cert_file.is_some()
            || CertificateNames::from_config(&self.config)?
                .match_certificate(&self.keys.material());
        Ok(has_right_host_names && self.keys.can_serve() && self.keys.expired_at().is_none())
    }

    /// The authority that issues certificates now, with its key. `None` if the cluster has none.
    ///
    /// # Errors
    /// `SEALING_KEY_WRONG`.
    pub fn authority(&self) -> Result<Option<Authority>, Fault> {
        let Some(sealed) = self
            .consensus
            .with_state(|state| state.access.authorities.last().cloned())
        else {
            return Ok(None);
        };
        let key = self.vault.unseal(SEALING_CONTEXT, &sealed.key)?;
        let key = String::from_utf8(key).unwrap_or_default();
        Ok(Some(Authority {
            certificate: sealed.certificate,
            cross: sealed.cross,
            key,
        }))
    }

    /// Encrypts the authority's key for the replicated state.
    ///
    /// # Errors
    /// `NO_QUORUM`, `INTERNAL`.
    pub async fn seal(&self, authority: Authority) -> Result<SealedAuthority, Fault> {
        let key = self
            .vault
            .seal(SEALING_CONTEXT, authority.key.as_bytes())
            .await?;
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

    /// Keeps the tokens and this member's certificate up to date, until `shutdown`.
    pub async fn run(self, shutdown: CancellationToken) {
        loop {
            if let Err(fault) = self.ensure_admin_access().await {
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
                () = tokio::time::sleep(RENEWAL_CHECK_INTERVAL) => {}
            }
        }
    }

    /// Hash of the authority that issues certificates now.
    pub fn issuer(&self) -> Result<Option<Digest>, Fault> {
        self.consensus
            .with_state(|state| state.access.issuer().map(fingerprint).transpose())
    }

    /// Replaces this member's certificate if it is old, or if the issuer or the names have changed.
    /// Certificates from the configuration are only read again.
    fn renew(&self) -> Result<(), Fault> {
        if self.config.tls.cert_file.is_some() {
            return self
                .keys
                .replace(load_configured_certificates(&self.config)?);
        }
        let trusted = self
            .consensus
            .with_state(|state| state.access.trusted_authorities());
        if trusted.is_empty() {
            // The cluster has no authority.
            return Ok(());
        }

        let material = self.keys.material();
        if self.needs_new_certificate(&material)? {
            if let Some(authority) = self.authority()? {
                self.issue_own_certificate(&authority, trusted)?;
                tracing::info!("renewed this member's certificate");
            }
            return Ok(());
        }

        // The certificate is still good, but the settings that are stored with it may have changed.
        let always = self.requires_credentials();
        if material.trusted != trusted || material.always != always {
            self.use_and_save(Material {
                trusted,
                always,
                ..material
            })?;
        }
        Ok(())
    }

    fn needs_new_certificate(&self, material: &Material) -> Result<bool, Fault> {
        let has_current_issuer = self.consensus.with_state(|state| {
            state
                .access
                .issuer()
                // A chain ends with the certificate of the authority that issued it.
                .is_some_and(|issuer| material.chain.ends_with(issuer))
        });
        if !has_current_issuer || self.keys.needs_renewal() {
            return Ok(true);
        }
        let names = CertificateNames::from_config(&self.config)?;
        Ok(!names.match_certificate(material))
    }

    pub(super) async fn commit(&self, change: AccessChange) -> Result<(), Fault> {
        let command = Command::ChangeAccess {
            change: Box::new(change),
            reason: String::new(),
        };
        let outcome = self.consensus.propose(vec![command]).await;
        let outcome = outcome.map_err(|e| Fault::new(Code::NO_QUORUM, e.to_string()))?;
        outcome
            .into_iter()
            .try_for_each(|outcome| outcome.map(drop))
    }
}
