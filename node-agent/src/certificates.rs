//! The certificate with which this node authenticates to the control plane.
//!
//! A new node exchanges a join token for its first certificate. The certificate is bound to the
//! nonce, the random id of this installation of the agent. The agent renews it when it gets old, or
//! when the cluster has a new certificate authority. Alternatively, the operator provides the
//! certificate in the files of `[tls]`.
//!
//! [`Material`] is the stored form of certificate, key and trusted authorities. [`Keys`] is the
//! same in memory, shared with all connections.

mod renewal;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kctl_net::endpoint::is_encrypted;
use kctl_net::network::{Dialer, Network, Tcp, dialer};
use kctl_net::tls::{Keys, Material, Token, join_token, request_certificate};
use kctl_protocol::certificate::CertificateSubject;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::config::{AgentTlsFiles, NodeAgentConfig};
use crate::members::KnownMembers;

/// The file for the certificate and its key, in the state directory.
const FILE: &str = "certificates";
/// How long a rejected agent tries its join token before it goes on with its certificate.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The node's certificate and the authorities that it trusts. Clones share them.
#[derive(Clone, Debug)]
pub struct Certificates {
    node: NodeId,
    keys: Keys,
    source: Source,
    /// Limits how often `renewal.rs` renews the certificate.
    last_renewal: Arc<Mutex<Option<Instant>>>,
    /// The join token, if the start did not need it. [`Self::rejoin`] takes it.
    unused_token: Arc<Mutex<Option<JoinCredentials>>>,
}

#[derive(Debug)]
struct JoinCredentials {
    token: Token,
    nonce: String,
    network: Arc<dyn Network>,
}

/// What the session with the leader has to do after [`Certificates::renew`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterRenewal {
    KeepSession,
    /// A new authority has issued the certificate, and the leader has to see that.
    Reconnect,
}

/// Where the certificates come from.
#[derive(Clone, Debug)]
enum Source {
    /// The cluster issues them, and the agent keeps them in this file.
    Cluster(PathBuf),
    /// The operator provides and renews them.
    Operator(AgentTlsFiles),
    /// They are neither stored nor renewed.
    Fixed,
}

fn read_operator_files(files: &AgentTlsFiles) -> Result<Material, Fault> {
    Material::from_files(
        files.cert_file.as_deref(),
        files.key_file.as_deref(),
        files.ca_file.as_deref(),
    )
}

/// The node's join token, with the members to ask.
///
/// # Errors
/// `TOKEN_MISTYPED`.
pub fn read_join_token(config: &NodeAgentConfig) -> Result<Option<Token>, Fault> {
    let Some(mut token) = join_token(config.join_token.as_deref())? else {
        return Ok(None);
    };
    // Try the configured addresses first, because they may be the only ones in reach. Always use
    // TLS for them: the token must not travel in the clear.
    let configured = config
        .control_plane
        .iter()
        .map(|url| url.replacen("http://", "https://", 1));
    let only_configured: Vec<_> = configured
        .filter(|url| !token.members.contains(url))
        .collect();
    token.members.splice(0..0, only_configured);
    Ok(Some(token))
}

/// Whether the node has a token but no certificate yet. Such a node has never registered.
pub fn has_to_join(config: &NodeAgentConfig) -> bool {
    let lacks_certificate =
        Certificates::load(config).is_ok_and(|stored| stored.keys.holder().is_none());
    lacks_certificate && matches!(read_join_token(config), Ok(Some(_)))
}

impl Certificates {
    fn new(node: NodeId, material: Material, source: Source) -> Result<Self, Fault> {
        Ok(Self {
            node,
            keys: Keys::new(material)?,
            source,
            last_renewal: Arc::default(),
            unused_token: Arc::default(),
        })
    }

    /// Gets the node's certificate: from its configuration, from an earlier start, or for a token.
    /// A cluster without encryption needs none.
    ///
    /// # Errors
    /// `JOIN_TOKEN_REQUIRED`, why the control plane refuses the token, `CERTIFICATE_INVALID`.
    pub async fn open(
        config: &NodeAgentConfig,
        nonce: &str,
        network: Arc<dyn Network>,
    ) -> Result<Self, Fault> {
        let certificates = Self::load(config)?;
        if matches!(certificates.source, Source::Operator(_)) {
            return Ok(certificates);
        }

        let credentials = |token| JoinCredentials {
            token,
            nonce: nonce.to_owned(),
            network,
        };

        match certificates.check_belongs_to_installation(config, nonce) {
            Ok(()) => {
                // The stored certificate is usable. Keep the token in case the cluster rejects it.
                if let Ok(Some(token)) = read_join_token(config) {
                    *certificates.unused_token.lock() = Some(credentials(token));
                }
            }
            Err(needs_token) => match read_join_token(config)? {
                Some(token) => {
                    tracing::info!(why = needs_token.message, "using the join token");
                    certificates.join(credentials(token)).await?;
                }
                None if certificates.is_tls_expected(config) => return Err(needs_token),
                // A cluster without encryption needs no certificate.
                None => {}
            },
        }
        Ok(certificates)
    }

    /// Whether the cluster seems to use TLS, so that the node cannot work without a certificate.
    fn is_tls_expected(&self, config: &NodeAgentConfig) -> bool {
        // `can_serve` is true if any certificate is loaded, even one of a former installation.
        let has_former_certificate = self.keys.can_serve();
        has_former_certificate || config.control_plane.iter().any(|url| is_encrypted(url))
    }

    /// Loads the certificate from the disk. It may be missing, or belong to a former installation.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID`.
    pub fn load(config: &NodeAgentConfig) -> Result<Self, Fault> {
        let node = config.node.clone();
        if config.tls.cert_file.is_some() {
            return Self::new(
                node,
                read_operator_files(&config.tls)?,
                Source::Operator(config.tls.clone()),
            );
        }
        let file = config.state_dir.join(FILE);
        Self::new(
            node,
            Material::load(&file)?.unwrap_or_default(),
            Source::Cluster(file),
        )
    }

    /// Exchanges the join token for a certificate.
    async fn join(&self, with: JoinCredentials) -> Result<(), Fault> {
        let subject = CertificateSubject::Node(self.node.clone());
        // Only the certificates of members name hosts.
        let hosts = Vec::new();
        let material =
            request_certificate(with.network, &with.token, &subject, hosts, with.nonce).await?;
        self.save_and_use(material)
    }

    /// Replaces a certificate that the cluster rejects, if the agent has a join token. Tries once
    /// for each start, so that a token for many nodes is not used up by one.
    pub async fn rejoin(&self) {
        let Some(credentials) = self.unused_token.lock().take() else {
            return;
        };
        let outcome = match tokio::time::timeout(REJOIN_TIMEOUT, self.join(credentials)).await {
            Ok(outcome) => outcome,
            Err(_elapsed) => Err(Fault::new(
                Code::UNREACHABLE,
                "no member that the token names answers",
            )),
        };
        if let Err(fault) = outcome {
            tracing::error!(%fault, hint = fault.hint, "cannot join again with the token");
        }
    }

    /// Checks that the stored certificate is this installation's. An expired one may still be good
    /// for a renewal.
    fn check_belongs_to_installation(
        &self,
        config: &NodeAgentConfig,
        nonce: &str,
    ) -> Result<(), Fault> {
        let why = match self.keys.holder() {
            None => "it has no certificate",
            Some(holder) if !holder.is_valid_for_nonce(nonce) => {
                "its certificate belongs to a former installation"
            }
            Some(_) => return Ok(()),
        };
        Err(Fault::new(
            Code::JOIN_TOKEN_REQUIRED,
            format!(
                "node {} needs a token to join the cluster: {why}",
                self.node
            ),
        )
        .hint(format!(
            "on a machine with kctl: kctl node token create --group {}; then set \
             KCTL_JOIN_TOKEN here",
            config.group
        )))
    }

    /// Certificates that the agent does not renew; for a node without any, an empty `material`.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID`.
    pub fn from_material(node: NodeId, material: Material) -> Result<Self, Fault> {
        Self::new(node, material, Source::Fixed)
    }

    pub fn keys(&self) -> Keys {
        self.keys.clone()
    }

    /// The members to ask: those of the configuration, or those that the token named.
    ///
    /// # Errors
    /// `CONFIG_INVALID` if there are none.
    pub fn members(&self, config: &NodeAgentConfig) -> Result<Vec<String>, Fault> {
        let token_members = self.keys.material().members;
        let members = if config.control_plane.is_empty() {
            &token_members
        } else {
            &config.control_plane
        };
        if members.is_empty() {
            return Err(Fault::new(
                Code::CONFIG_INVALID,
                "control_plane lists no members, and this node has not joined with a token",
            )
            .hint("see deploy/agent.example.toml"));
        }
        Ok(members.clone())
    }

    /// A dialer that shows this certificate, and all members that the agent knows.
    ///
    /// # Errors
    /// As [`Self::members`].
    pub fn dialer_and_members(
        &self,
        config: &NodeAgentConfig,
    ) -> Result<(Dialer, KnownMembers), Fault> {
        let dialer = dialer(Arc::new(Tcp), config.insecure).with_keys(self.keys());
        Ok((
            dialer.clone(),
            KnownMembers::open(self.members(config)?, &config.state_dir, dialer),
        ))
    }

    /// Stores the material and uses it from now on.
    fn save_and_use(&self, material: Material) -> Result<(), Fault> {
        if let Source::Cluster(file) = &self.source {
            material.save(file)?;
        }
        self.keys.replace(material)
    }
}
