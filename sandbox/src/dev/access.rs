//! Creates the certificates and the administrator's token of a development cluster.
//!
//! All processes of the cluster start at once, so none can wait for credentials from another.
//! They are therefore written to the cluster's directory in advance.

use std::path::{Path, PathBuf};
use std::time::Duration;

use kctl_net::network::{Dialer, Tcp, dialer};
use kctl_net::tls::{Authority, Bearer, Keys, Material, Token, fingerprint, new_key};
use kctl_protocol::certificate::CertificateSubject;
use kctl_protocol::fault::Fault;

use super::plan::write_secret;

/// The agents renew their certificates themselves; a cluster that was stopped for some weeks can
/// still start.
const CERTIFICATE_LIFETIME: Duration = Duration::from_hours(365 * 24);

/// The certificate authority and the administrator's token of one cluster.
#[derive(Debug)]
pub struct DevCredentials {
    authority: Authority,
    token: Token,
    dir: PathBuf,
}

impl DevCredentials {
    /// Makes the authority and the token, and writes them to the files that members read.
    ///
    /// # Errors
    /// `DEV_DIR`, `CERTIFICATE_INVALID`.
    pub fn new(dir: &Path) -> Result<Self, Fault> {
        let predecessor = None;
        let authority = Authority::new(predecessor)?;
        // A token carries the authority's fingerprint, by which clients recognise the cluster.
        let pin = fingerprint(&authority.certificate)?;
        // Only a token for joining lists the members.
        let member_urls = Vec::new();
        let credentials = Self {
            authority,
            token: Token::new(rand::random(), Some(pin), member_urls),
            dir: dir.to_owned(),
        };
        write_secret(
            &credentials.file("ca.pem"),
            &credentials.authority.certificate,
        )?;
        write_secret(&credentials.file("ca-key.pem"), &credentials.authority.key)?;
        write_secret(
            &credentials.file("admin-token"),
            &credentials.token.to_string(),
        )?;
        Ok(credentials)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// The part of a member's configuration that names these files.
    pub fn member_toml(&self) -> String {
        let [ca, key, token] = ["ca.pem", "ca-key.pem", "admin-token"].map(|name| self.file(name));
        format!("[tls]\nca_file = {ca:?}\nca_key_file = {key:?}\nadmin_token_file = {token:?}\n")
    }

    /// The part of `kctl.toml` with which the command line authenticates to this cluster.
    pub fn context_toml(&self) -> String {
        format!(
            "token = \"{}\"\nca = \"\"\"\n{}\"\"\"\n",
            self.token, self.authority.certificate
        )
    }

    /// Issues the certificate of a node's agent.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID`.
    pub fn certify(&self, node: &str) -> Result<Material, Fault> {
        let subject: CertificateSubject = format!("node/{node}").parse()?;
        let (key, request) = new_key()?;
        // An agent is only a client, so its certificate names no hosts.
        let hosts = &[];
        let chain = self
            .authority
            .issue(&subject.into(), &request, hosts, CERTIFICATE_LIFETIME)?;
        let trusted = self.authority.certificate.clone();
        Ok(Material {
            chain,
            key,
            trusted,
            ..Material::default()
        })
    }
}

/// Loads the dialer and the token with which the administrator of the cluster in `dir` connects.
///
/// # Errors
/// `CERTIFICATE_INVALID`, `TOKEN_MISTYPED`.
pub fn load_admin_credentials(dir: &Path) -> Result<(Dialer, Bearer), Fault> {
    // A file that cannot be read counts as empty.
    let read = |name: &str| std::fs::read_to_string(dir.join(name)).unwrap_or_default();
    let keys = Keys::new(Material {
        trusted: read("ca.pem"),
        ..Material::default()
    })?;
    let insecure = false;
    let dialer = dialer(std::sync::Arc::new(Tcp), insecure).with_keys(keys);
    Ok((dialer, Bearer::new(&read("admin-token"))?))
}
