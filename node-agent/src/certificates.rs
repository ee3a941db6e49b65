//! The certificate with which this node authenticates to the control plane.
//!
//! The node *joins* by exchanging a join token for its first certificate. The certificate is bound
//! to the *nonce*, the random id of this installation of the agent. The agent renews it when it
//! gets old, or when the cluster has a new certificate authority. Alternatively, the operator
//! provides the certificate in the files of `[tls]`.
//!
//! [`Material`] is the stored form of certificate, key and trusted authorities. [`Keys`] is the
//! same in memory, shared with all connections.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kctl_net::endpoint::is_encrypted;
use kctl_net::network::{Dialer, Network, Tcp, dialer};
use kctl_net::tls::{Keys, Material, Token, fingerprint, join_token, new_key, request_certificate};
use kctl_shared::certificate::Subject;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::NodeId;
use kctl_shared::proto::v1::RenewRequest;
use kctl_shared::proto::v1::auth_service_client::AuthServiceClient;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::config::{Config, TlsFiles};
use crate::leader;
use crate::leader::TIMEOUTS;
use crate::members::Members;

/// The file for the certificate and its key, in the state directory.
const FILE: &str = "certificates";
/// How long a rejected agent tries its join token before it goes on with its certificate.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Shortest time between two renewals because of age. To a clock that is days ahead, every new
/// certificate looks old.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(3_600);

/// The node's certificate and the authorities that it trusts. Clones share them.
#[derive(Clone, Debug)]
pub struct Certificates {
    node: NodeId,
    keys: Keys,
    source: Source,
    last_renewal: Arc<Mutex<Option<Instant>>>,
    /// The join token, if the start did not need it.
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
    Operator(TlsFiles),
    /// They are neither stored nor renewed.
    Fixed,
}

fn read_operator_files(files: &TlsFiles) -> Result<Material, Fault> {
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
pub fn read_join_token(config: &Config) -> Result<Option<Token>, Fault> {
    let Some(mut token) = join_token(config.join_token.as_deref())? else {
        return Ok(None);
    };
    // Try the configured addresses first, because they may be the only ones in reach. Always use
    // TLS for them: the token must not travel in the clear.
    let configured = config
        .control_plane
        .iter()
        .map(|url| url.replacen("http://", "https://", 1));
    let others: Vec<_> = configured
        .filter(|url| !token.members.contains(url))
        .collect();
    token.members.splice(0..0, others);
    Ok(Some(token))
}

/// Whether the node has a token but no certificate yet. Such a node has never registered.
pub fn has_to_join(config: &Config) -> bool {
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
        config: &Config,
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

        let token_required = match certificates.check_belongs_to_installation(config, nonce) {
            Ok(()) => {
                // The stored certificate is usable. Keep the token in case the cluster rejects it.
                if let Ok(Some(token)) = read_join_token(config) {
                    *certificates.unused_token.lock() = Some(credentials(token));
                }
                return Ok(certificates);
            }
            Err(fault) => fault,
        };

        if let Some(token) = read_join_token(config)? {
            tracing::info!(why = token_required.message, "using the join token");
            certificates.join(credentials(token)).await?;
            return Ok(certificates);
        }

        // With neither a usable certificate nor a token, the node can only work without TLS.
        let uses_tls = certificates.keys.can_serve()
            || config.control_plane.iter().any(|url| is_encrypted(url));
        if uses_tls {
            return Err(token_required);
        }
        Ok(certificates)
    }

    /// Loads the certificate from the disk. It may be missing, or belong to a former installation.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID`.
    pub fn load(config: &Config) -> Result<Self, Fault> {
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
    async fn join(&self, credentials: JoinCredentials) -> Result<(), Fault> {
        let JoinCredentials {
            token,
            nonce,
            network,
        } = credentials;
        let subject = Subject::Node(self.node.clone());
        // Only the certificates of members name hosts.
        let hosts = Vec::new();
        let material = request_certificate(network, &token, &subject, hosts, nonce).await?;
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
    fn check_belongs_to_installation(&self, config: &Config, nonce: &str) -> Result<(), Fault> {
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
    pub fn members(&self, config: &Config) -> Result<Vec<String>, Fault> {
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
    pub fn dialer_and_members(&self, config: &Config) -> Result<(Dialer, Members), Fault> {
        let dialer = dialer(Arc::new(Tcp), config.insecure).with_keys(self.keys());
        Ok((
            dialer.clone(),
            Members::open(self.members(config)?, &config.state_dir, dialer),
        ))
    }

    /// Stores the material and uses it from now on.
    fn save_and_use(&self, material: Material) -> Result<(), Fault> {
        if let Source::Cluster(file) = &self.source {
            material.save(file)?;
        }
        self.keys.replace(material)
    }

    /// Reads the operator's files again. While they do not fit together, the former certificate
    /// stays in use.
    pub fn reread(&self) {
        let Source::Operator(files) = &self.source else {
            return;
        };
        let outcome = read_operator_files(files).and_then(|material| self.keys.replace(material));
        self.keys.record_renewal(&outcome);
        if let Err(fault) = outcome {
            tracing::warn!(
                %fault,
                "cannot use the files in [tls]; keeping the present certificate"
            );
        }
    }

    /// Trusts the cluster's certificate authorities in `trusted`. Renews the certificate if it is
    /// old, or if the newest authority did not issue it. `trusted` is empty until the leader has
    /// sent the authorities.
    ///
    /// # Errors
    /// Those of the request; the former certificate still counts.
    pub async fn renew(
        &self,
        trusted: &str,
        dialer: &Dialer,
        member: &str,
    ) -> Result<AfterRenewal, Fault> {
        self.reread();
        if trusted.is_empty() || !matches!(self.source, Source::Cluster(_)) {
            return Ok(AfterRenewal::KeepSession);
        }
        let outcome = self.renew_if_due(trusted, dialer, member).await;
        self.keys.record_renewal(&outcome);
        outcome
    }

    async fn renew_if_due(
        &self,
        trusted: &str,
        dialer: &Dialer,
        member: &str,
    ) -> Result<AfterRenewal, Fault> {
        // Trust the new authorities first: the member may show a certificate of one already.
        let former = self.keys.material();
        if former.trusted != trusted {
            self.save_and_use(Material {
                trusted: trusted.to_owned(),
                ..former
            })?;
        }

        // `fingerprint` takes the last certificate, which is that of the newest authority.
        let changes_authority = self.keys.issuer() != Some(fingerprint(trusted)?);
        let was_just_renewed = self
            .last_renewal
            .lock()
            .is_some_and(|at| at.elapsed() <= MIN_RENEWAL_INTERVAL);
        let is_old = self.keys.needs_renewal() && !was_just_renewed;
        if changes_authority || is_old {
            self.request_renewal(dialer, member).await?;
        }
        if changes_authority {
            Ok(AfterRenewal::Reconnect)
        } else {
            Ok(AfterRenewal::KeepSession)
        }
    }

    /// Renews a certificate that expired while the agent or the cluster was off. Members accept an
    /// expired certificate for a renewal, but not for a session.
    ///
    /// # Errors
    /// Those of the request: `CERTIFICATE_EXPIRED` if it is too late, `CERTIFICATE_REVOKED`.
    pub async fn renew_expired(&self, dialer: &Dialer, member: &str) -> Result<(), Fault> {
        if self.keys.expired_at().is_some() && matches!(self.source, Source::Cluster(_)) {
            self.request_renewal(dialer, member).await?;
        }
        Ok(())
    }

    async fn request_renewal(&self, dialer: &Dialer, member: &str) -> Result<(), Fault> {
        let former = self.keys.material();
        let (key, request) = new_key()?;
        let mut client = AuthServiceClient::new(dialer.connect(member, TIMEOUTS).await?);
        let response = client
            .renew(RenewRequest {
                request,
                node: self.node.to_string(),
            })
            .await;
        let answer = response.map_err(leader::fault)?.into_inner();
        // Always use TLS from now on: the members of a cluster that was encrypted later still have
        // addresses with http://.
        self.save_and_use(Material {
            chain: answer.chain,
            key,
            trusted: answer.trusted,
            always: true,
            ..former
        })?;
        *self.last_renewal.lock() = Some(Instant::now());
        tracing::info!("renewed this node's certificate");
        Ok(())
    }
}
