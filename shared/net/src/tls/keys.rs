//! Runs TLS handshakes, as a client or as a member.
//!
//! [`Keys`] holds the rustls configurations that were built from a process's [`Material`]. A
//! renewal replaces them for new connections; open connections are not affected.
//!
//! The material has the process's private `key`, its certificate `chain`, the `trusted`
//! authorities, and `pins`: the fingerprints of further trusted authorities.

mod loaded;

use std::io;
use std::sync::{Arc, PoisonError, RwLock};

use kctl_protocol::certificate::{CertificateHolder, CertificateReport, Validity};
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::time::Timestamp;
use rustls::pki_types::ServerName;

use super::refusal::{explain_client_alert, explain_rejection, with_explanation};
use super::{Alpn, CertificateStatus, Material, fingerprint, parse_holder, parse_pem};
use crate::connection::Io;
use loaded::LoadedKeys;

/// The certificates that a process shows and trusts. Clones share them.
#[derive(Clone, Debug)]
pub struct Keys {
    loaded: Arc<RwLock<Arc<LoadedKeys>>>,
    /// Why the latest renewal failed.
    renewal_failure: Arc<RwLock<Option<String>>>,
}

impl Keys {
    /// # Errors
    /// `CERTIFICATE_INVALID`.
    pub fn new(material: Material) -> Result<Self, Fault> {
        Ok(Self {
            loaded: Arc::new(RwLock::new(Arc::new(LoadedKeys::new(material)?))),
            renewal_failure: Arc::default(),
        })
    }

    fn loaded(&self) -> Arc<LoadedKeys> {
        self.loaded
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// New connections use `material` from now on. Unchanged material is not loaded again, because
    /// that would invalidate the TLS session tickets.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID`; nothing changes then.
    pub fn replace(&self, material: Material) -> Result<(), Fault> {
        if self.loaded().material == material {
            return Ok(());
        }
        let loaded = Arc::new(LoadedKeys::new(material)?);
        *self.loaded.write().unwrap_or_else(PoisonError::into_inner) = loaded;
        Ok(())
    }

    /// Whether this process has a certificate, which it needs to accept encrypted connections.
    pub fn can_serve(&self) -> bool {
        self.loaded().server.is_some()
    }

    /// When this process's certificate expired; `None` while it has not.
    pub fn expired_at(&self) -> Option<Timestamp> {
        self.loaded()
            .validity
            .map(|validity| validity.until)
            .filter(|until| Timestamp::now() > *until)
    }

    /// Remembers how an attempt to renew this process's certificate ended, for [`Self::report`].
    pub fn record_renewal<T>(&self, outcome: &Result<T, Fault>) {
        *self
            .renewal_failure
            .write()
            .unwrap_or_else(PoisonError::into_inner) = outcome.as_ref().err().map(Fault::to_string);
    }

    /// The state of this process's certificate; `None` without one.
    pub fn report(&self) -> Option<CertificateReport> {
        let failure = self
            .renewal_failure
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        Some(CertificateReport {
            validity: self.loaded().validity?,
            failure,
        })
    }

    /// The validity period of the authority that expires first, among those above this process's
    /// certificate.
    pub fn authority_validity(&self) -> Option<Validity> {
        self.loaded().authority_validity
    }

    /// Whom this process's certificate identifies.
    pub fn holder(&self) -> Option<CertificateHolder> {
        let chain = parse_pem(&self.loaded().material.chain).ok()?;
        parse_holder(chain.first()?).ok()
    }

    /// Whether members speak TLS even at `http://` addresses, because the cluster was encrypted
    /// after it was created.
    pub fn always_encrypts(&self) -> bool {
        self.loaded().material.always
    }

    pub fn material(&self) -> Material {
        self.loaded().material.clone()
    }

    /// Identifies the authority behind this process's certificate: the hash of the last certificate
    /// in its chain. `None` without a certificate.
    pub fn issuer(&self) -> Option<Digest> {
        fingerprint(&self.loaded().material.chain).ok()
    }

    /// Whether this process's certificate should be renewed: half of its time is over, or it is
    /// from the future.
    pub fn needs_renewal(&self) -> bool {
        let Some(validity) = self.loaded().validity else {
            return false;
        };
        let half_life = validity.from.plus_ms(validity.length_ms() / 2);
        !(validity.from..half_life).contains(&Timestamp::now())
    }

    /// Encrypts a connection to the member at `host`.
    ///
    /// # Errors
    /// The source of the error is a [`Fault`]: `CERTIFICATE_EXPIRED`, `CERTIFICATE_NOT_YET_VALID`,
    /// `CERTIFICATE_FOREIGN`, `NOT_ENCRYPTED`, …
    pub async fn connect(&self, host: &str, io: Io, alpn: Alpn) -> io::Result<Io> {
        // A URL has an IPv6 address in brackets; a certificate does not.
        let host = host.strip_circumfix('[', ']').unwrap_or(host);
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let mut config = self.loaded().client.clone();
        config.alpn_protocols = alpn.names();
        let connected = tokio_rustls::TlsConnector::from(Arc::new(config))
            .connect(name, io)
            .await;
        let explain = |error: &_| Some(explain_rejection(error, &format!("the member at {host}")));
        Ok(Box::new(
            connected.map_err(|e| with_explanation(e, explain))?,
        ))
    }

    /// Encrypts a connection that a client opened. The second value is the client's certificate, if
    /// it shows one.
    ///
    /// # Errors
    /// Those of the handshake. The source is a [`Fault`] if the client rejected this member's
    /// certificate.
    pub async fn accept(&self, io: Io, alpn: Alpn) -> io::Result<(Io, Option<CertificateStatus>)> {
        let loaded = self.loaded();
        let mut config = loaded
            .server
            .clone()
            .ok_or_else(|| io::Error::other("there is no certificate yet"))?;
        config.alpn_protocols = alpn.names();
        let stream = tokio_rustls::TlsAcceptor::from(Arc::new(config))
            .accept(io)
            .await;
        let stream = stream.map_err(|e| with_explanation(e, explain_client_alert))?;

        let (_, session) = stream.get_ref();
        let certificate = session.peer_certificates().map(|chain| {
            CertificateStatus::verify(chain, loaded.client_verifier.as_deref())
                .unwrap_or_else(CertificateStatus::Rejected)
        });
        Ok((Box::new(stream), certificate))
    }
}
