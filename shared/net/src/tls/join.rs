//! Exchanges a join token for the first certificate of a new member or agent.
//!
//! The token names the members to ask, and carries the fingerprint of their authority. So a machine
//! can verify the cluster before it has any certificate.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kctl_protocol::certificate::CertificateSubject;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::auth_service_client::AuthServiceClient;
use kctl_protocol::proto::v1::{Certificate, CertifyRequest};

use super::{Keys, Material, Token, new_key};
use crate::network::{Dialer, Network, Timeouts, dialer};

const TIMEOUTS: Timeouts = Timeouts {
    connect: Duration::from_secs(2),
    keepalive: Duration::from_secs(5),
};
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Environment variable with the token.
pub const JOIN_TOKEN_VAR: &str = "KCTL_JOIN_TOKEN";

/// The token from the command line or the environment.
static STARTUP_TOKEN: OnceLock<String> = OnceLock::new();

/// Remembers the token that this process was started with.
pub fn set_join_token(text: &str) {
    let _ = STARTUP_TOKEN.set(text.to_owned());
}

/// The token with which this machine joins: the one that the process was started with, or that of
/// its configuration.
///
/// # Errors
/// `TOKEN_MISTYPED`.
pub fn join_token(configured: Option<&str>) -> Result<Option<Token>, Fault> {
    STARTUP_TOKEN
        .get()
        .map(String::as_str)
        .or(configured)
        .filter(|text| !text.trim().is_empty())
        .map(str::parse)
        .transpose()
}

/// Makes a key and asks the members that the token names for its certificate, until one answers.
/// A member passes its names and addresses as `hosts`. An agent passes the `nonce` that identifies
/// its installation.
///
/// # Errors
/// Why the control plane refuses the token.
pub async fn request_certificate(
    network: Arc<dyn Network>,
    token: &Token,
    subject: &CertificateSubject,
    hosts: Vec<String>,
    nonce: String,
) -> Result<Material, Fault> {
    let (key, signing_request) = new_key()?;
    // Trust only the authority whose fingerprint is in the token.
    let pins = token.pin().into_iter().collect();
    let allow_unencrypted = false;
    let dialer = dialer(network, allow_unencrypted).with_keys(Keys::new(Material {
        pins,
        ..Material::default()
    })?);
    let request = CertifyRequest {
        token: token.to_string(),
        subject: subject.to_string(),
        request: signing_request,
        hosts,
        nonce,
    };

    let certificate = ask_until_issued(&dialer, &token.members, subject, &request).await?;
    Ok(Material {
        chain: certificate.chain,
        key,
        trusted: certificate.trusted,
        members: token.members.clone(),
        // Use TLS even for addresses that begin with `http://`.
        always: true,
        ..Material::default()
    })
}

/// Asks the members in turn, but goes straight to the leader when a follower names it.
async fn ask_until_issued(
    dialer: &Dialer,
    member_urls: &[String],
    subject: &CertificateSubject,
    request: &CertifyRequest,
) -> Result<Certificate, Fault> {
    let mut members = member_urls.iter().cycle();
    let mut leader = None;
    let mut logged_failures = std::collections::BTreeSet::new();
    loop {
        let Some(url) = leader.take().or_else(|| members.next().cloned()) else {
            // The cycle is empty: only tokens for joining name members.
            return Err(Fault::new(
                Code::TOKEN_WRONG_PURPOSE,
                "the token does not let a machine join",
            )
            .hint("nodes: kctl node token create; members: kctl cluster token create"));
        };

        let failure = match ask_member(dialer, &url, request.clone()).await {
            Ok(certificate) => {
                tracing::info!(%url, %subject, "the control plane issued a certificate");
                return Ok(certificate);
            }
            Err(failure) => failure,
        };

        let fault = failure.fault;
        if !is_temporary(&fault) {
            return Err(fault);
        }
        leader = failure.leader;
        if leader.is_none() {
            // Log once for each member and cause, because the members may be down for hours.
            if logged_failures.insert((url.clone(), fault.code.to_string())) {
                tracing::warn!(%url, %fault, "no certificate yet; retrying");
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Why a member issued no certificate.
struct FailedAttempt {
    fault: Fault,
    /// The leader's URL, if the member named it.
    leader: Option<String>,
}

async fn ask_member(
    dialer: &Dialer,
    url: &str,
    request: CertifyRequest,
) -> Result<Certificate, FailedAttempt> {
    let connected = dialer.connect(url, TIMEOUTS).await;
    let channel = connected.map_err(|fault| FailedAttempt {
        fault,
        leader: None,
    })?;
    let mut client = AuthServiceClient::new(channel);
    match client.certify(request).await {
        Ok(response) => Ok(response.into_inner()),
        Err(status) => {
            let (fault, leader) = Fault::from_status(&status);
            Err(FailedAttempt { fault, leader })
        }
    }
}

/// Whether another member, or a later attempt, may succeed.
fn is_temporary(fault: &Fault) -> bool {
    matches!(
        fault.code,
        Code::NOT_LEADER | Code::NO_QUORUM | Code::UNREACHABLE
    )
}
