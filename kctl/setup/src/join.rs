//! Checks the token of `kctl cluster init` or `kctl node init` without using it up.
//!
//! A join token lists the cluster's members, and has the fingerprint of its certificate authority.

use kctl_client::Client;
use kctl_client::client::ClusterApi;
use kctl_client::context::ClusterContext;
use kctl_client::query::who_am_i;
use kctl_net::tls::{Material, Token, fingerprint};
use kctl_protocol::codes::{Code, Topic};
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::VersionRequest;

#[derive(Clone, Debug)]
pub struct JoinToken {
    pub token: Token,
    /// The command that creates another token of the kind that is needed.
    create_command: &'static str,
}

impl JoinToken {
    pub fn parse(text: &str, create_command: &'static str) -> Result<Self, Fault> {
        let join_token = Self {
            token: text.parse()?,
            create_command,
        };
        if join_token.token.members.is_empty() {
            let message =
                "the token is that of a person or a script; it does not let a machine join";
            return Err(join_token.replace_hint(Fault::new(Code::TOKEN_WRONG_PURPOSE, message)));
        }
        Ok(join_token)
    }

    /// Checks that a member answers, and that the token is neither unknown, revoked nor expired.
    pub async fn check(&self) -> Result<(), Fault> {
        let client = Client::new(ClusterContext {
            endpoints: self.token.members.clone(),
            token: Some(self.token.to_string()),
            ..ClusterContext::default()
        })?;
        match who_am_i(&client).await {
            Ok(_) => Ok(()),
            // A join token may not make this call, but only a valid token gets this error.
            Err(fault) if fault.code == Code::TOKEN_WRONG_PURPOSE => Ok(()),
            Err(fault) => Err(self.replace_hint(fault)),
        }
    }

    /// Whether the token is from the cluster that issued the machine's certificate.
    pub async fn is_from_cluster_of(&self, certificates: &Material) -> Result<bool, Fault> {
        let mut authorities = certificates
            .trusted
            .split_inclusive("-----END CERTIFICATE-----")
            .map(fingerprint);
        // The token's `pin` is the fingerprint of the authority that its cluster had at the time.
        if authorities.any(|authority| authority.ok() == self.token.pin()) {
            return Ok(true);
        }

        // The cluster may have replaced its authority in the meantime. So connect to the token's
        // members, and see whether the authorities that this machine trusts accept them.
        let client = Client::new(ClusterContext {
            endpoints: self.token.members.clone(),
            ca: Some(certificates.trusted.clone()),
            ..ClusterContext::default()
        })?;
        match client.unary(ClusterApi::version, VersionRequest {}).await {
            Ok(_) => Ok(true),
            Err(fault) if fault.code == Code::CERTIFICATE_FOREIGN => Ok(false),
            Err(fault) => Err(self.replace_hint(fault)),
        }
    }

    /// Replaces hints that are meant for other commands.
    pub fn replace_hint(&self, fault: Fault) -> Fault {
        match fault.code {
            Code::UNREACHABLE => fault
                .hint("check the network and that the member runs, then run this command again"),
            _ if fault.code.is_about(Topic::Token) => fault.hint(format!(
                "where you are logged in, get a new line: {}",
                self.create_command
            )),
            _ => fault,
        }
    }
}
