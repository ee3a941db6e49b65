//! Keeps the node's certificate up to date while the agent runs.
//!
//! If the cluster has issued it, the agent asks a member of the control plane for a new one when it
//! gets old, or when the cluster has a new certificate authority. If the operator provides it in
//! the files of `[tls]`, the agent only reads these again.

use std::time::Duration;

use kctl_net::network::Dialer;
use kctl_net::tls::{Material, fingerprint, new_key};
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::RenewRequest;
use kctl_protocol::proto::v1::auth_service_client::AuthServiceClient;
use tokio::time::Instant;

use super::{AfterRenewal, Certificates, Source, read_operator_files};
use crate::leader::{self, TIMEOUTS};

/// Shortest time between two renewals because of age. To a clock that is days ahead, every new
/// certificate looks old.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_hours(1);

impl Certificates {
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
        if changes_authority {
            self.request_renewal(dialer, member).await?;
            // The leader has to see that this node has moved to the new authority.
            return Ok(AfterRenewal::Reconnect);
        }
        if self.is_due_by_age() {
            self.request_renewal(dialer, member).await?;
        }
        Ok(AfterRenewal::KeepSession)
    }

    fn is_due_by_age(&self) -> bool {
        let was_just_renewed = self
            .last_renewal
            .lock()
            .is_some_and(|at| at.elapsed() <= MIN_RENEWAL_INTERVAL);
        self.keys.needs_renewal() && !was_just_renewed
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
