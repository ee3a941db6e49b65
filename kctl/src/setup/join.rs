//! Checks a join token without using it up.

use kctl_net::tls::{Material, Token, fingerprint};
use kctl_shared::codes::{Code, Topic};
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::VersionRequest;

use crate::client::{Client, ClusterApi};
use crate::context::Context;
use crate::query::who_am_i;

#[derive(Clone, Debug)]
pub struct JoinToken {
    pub token: Token,
    /// The command that creates another token of the kind that is needed.
    create: &'static str,
}

impl JoinToken {
    pub fn parse(text: &str, create: &'static str) -> Result<Self, Fault> {
        let own = Self {
            token: text.parse()?,
            create,
        };
        if own.token.members.is_empty() {
            let message =
                "the token is that of a person or a script; it does not let a machine join";
            return Err(own.explain(Fault::new(Code::TOKEN_WRONG_PURPOSE, message)));
        }
        Ok(own)
    }

    /// Checks that a member answers, and that the token is neither unknown, revoked nor expired.
    pub async fn check(&self) -> Result<(), Fault> {
        let endpoints = self.token.members.clone();
        let token = Some(self.token.to_string());
        match who_am_i(&Client::new(Context {
            endpoints,
            token,
            ..Context::default()
        })?)
        .await
        {
            // A member gives this answer only for a valid join token.
            Err(fault) if fault.code != Code::TOKEN_WRONG_PURPOSE => Err(self.explain(fault)),
            _ => Ok(()),
        }
    }

    /// Whether the token is from the cluster that issued the machine's certificate.
    pub async fn is_from_cluster_of(&self, own: &Material) -> Result<bool, Fault> {
        let mut authorities = own
            .trusted
            .split_inclusive("-----END CERTIFICATE-----")
            .map(fingerprint);
        if authorities.any(|authority| authority.ok() == self.token.pin()) {
            return Ok(true);
        }

        // The authority may have been replaced between the token and the certificate. Then the members still prove the
        // one that the machine trusts.
        let endpoints = self.token.members.clone();
        let ca = Some(own.trusted.clone());
        let client = Client::new(Context {
            endpoints,
            ca,
            ..Context::default()
        })?;
        match client.unary(ClusterApi::version, VersionRequest {}).await {
            Ok(_) => Ok(true),
            Err(fault) if fault.code == Code::CERTIFICATE_FOREIGN => Ok(false),
            Err(fault) => Err(self.explain(fault)),
        }
    }

    /// Replaces hints that are meant for other commands.
    pub fn explain(&self, fault: Fault) -> Fault {
        match fault.code {
            Code::UNREACHABLE => fault
                .hint("check the network and that the member runs, then run this command again"),
            _ if fault.code.is_about(Topic::Token) => fault.hint(format!(
                "where you are logged in, get a new line: {}",
                self.create
            )),
            _ => fault,
        }
    }
}
