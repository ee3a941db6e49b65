//! Gets the first certificate of a machine for a token.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kctl_shared::certificate::Subject;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::CertifyRequest;
use kctl_shared::proto::v1::auth_service_client::AuthServiceClient;

use super::{Keys, Material, Token, new_key};
use crate::network::{Network, Timeouts, dialer};

const TIMEOUTS: Timeouts = Timeouts {
    connect: Duration::from_secs(2),
    keepalive: Duration::from_secs(5),
};
const PAUSE: Duration = Duration::from_secs(1);
/// Environment variable with the token.
pub const JOIN_TOKEN: &str = "KCTL_JOIN_TOKEN";

/// The token from the command line or the environment.
static GIVEN: OnceLock<String> = OnceLock::new();

/// Remembers the token that this process was started with.
pub fn give_join_token(text: &str) {
    let _first = GIVEN.set(text.to_owned());
}

/// The token with which this machine joins: the one that the process was started with, or that of its configuration.
///
/// # Errors
/// `TOKEN_MISTYPED`.
pub fn join_token(configured: Option<&str>) -> Result<Option<Token>, Fault> {
    GIVEN
        .get()
        .map(String::as_str)
        .or(configured)
        .filter(|text| !text.trim().is_empty())
        .map(str::parse)
        .transpose()
}

/// Makes a key and asks the members that the token names for its certificate, until one answers. `hosts`: names and addresses of a
/// member. `nonce`: that of an agent.
///
/// # Errors
/// Why the control plane refuses the token.
pub async fn certify(
    network: Arc<dyn Network>,
    token: &Token,
    subject: &Subject,
    hosts: Vec<String>,
    nonce: String,
) -> Result<Material, Fault> {
    let (key, request) = new_key()?;
    let pins = token.pin().into_iter().collect();
    let dialer = dialer(network, false).with_keys(Keys::new(Material {
        pins,
        ..Material::default()
    })?);
    let request = CertifyRequest {
        token: token.to_string(),
        subject: subject.to_string(),
        request,
        hosts,
        nonce,
    };

    let mut members = token.members.iter().cycle();
    let mut leader = None;
    let mut said = std::collections::BTreeSet::new();
    loop {
        let Some(url) = leader.take().or_else(|| members.next().cloned()) else {
            return Err(Fault::new(
                Code::TOKEN_WRONG_PURPOSE,
                "the token does not let a machine join",
            )
            .hint("nodes: kctl node token create; members: kctl cluster token create"));
        };

        let asked = async {
            let mut client = AuthServiceClient::new(dialer.connect(&url, TIMEOUTS).await?);
            let answer = client.certify(request.clone()).await;
            answer.map_err(|status| {
                let fault;
                (fault, leader) = Fault::from_status(&status);
                fault
            })
        };

        match asked.await {
            Ok(answer) => {
                let answer = answer.into_inner();
                tracing::info!(%url, %subject, "the control plane issued a certificate");
                let members = token.members.clone();
                return Ok(Material {
                    chain: answer.chain,
                    key,
                    trusted: answer.trusted,
                    members,
                    always: true,
                    ..Material::default()
                });
            }
            Err(fault)
                if matches!(
                    fault.code,
                    Code::NOT_LEADER | Code::NO_QUORUM | Code::UNREACHABLE
                ) =>
            {
                if leader.is_none() {
                    // Once for each member and cause, because the members may be down for hours.
                    if said.insert((url.clone(), fault.code.to_string())) {
                        tracing::warn!(%url, %fault, "no certificate yet; retrying");
                    }
                    tokio::time::sleep(PAUSE).await;
                }
            }
            Err(fault) => return Err(fault),
        }
    }
}
