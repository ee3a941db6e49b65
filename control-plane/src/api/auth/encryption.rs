//! Turns on encryption in a running cluster. The client repeats its request until that is done.
//!
//! The first request creates the certificate authority. Members and agents then get certificates.
//! Once all have one, a later request makes credentials required.

use kctl_net::tls::{Authority, Token, fingerprint};
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1;
use kctl_protocol::time::Timestamp;
use kctl_state::state::access::{AccessChange, Role, TokenPurpose, TokenRecord};

use super::rotation::machines_without_newest_certificate;
use super::{AuthApi, LOGIN_TTL_MS};

impl AuthApi {
    /// Takes the next step. In the response, `plain` lists the machines without a certificate. With
    /// `force`, disconnected nodes do not count.
    pub(super) async fn advance_encryption(
        &self,
        request: v1::EncryptRequest,
    ) -> Result<v1::EncryptResponse, Fault> {
        let v1::EncryptRequest { reason, force } = request;
        let (had_begun, is_finished) = self
            .member
            .with_state(|state| (state.access.is_secured(), state.access.required));

        let mut response = v1::EncryptResponse::default();
        if !had_begun {
            response.token = self.begin_encryption(&reason).await?.to_string();
        }
        if !is_finished {
            response.plain =
                machines_without_newest_certificate(&self.member, &self.dialer, force).await?;
            if had_begun && response.plain.is_empty() {
                self.change_access(AccessChange::Require, &reason).await?;
            }
        }
        response.trusted = self.trusted_authorities();
        Ok(response)
    }

    /// Creates the cluster's authority, without requiring credentials yet. Returns the first
    /// administrator's token.
    async fn begin_encryption(&self, reason: &str) -> Result<Token, Fault> {
        let predecessor = None;
        let authority = Authority::new(predecessor)?;
        let authority_fingerprint = fingerprint(&authority.certificate)?;
        let no_member_urls = Vec::new();
        let token = Token::new(rand::random(), Some(authority_fingerprint), no_member_urls);
        let purpose = TokenPurpose::Requests {
            role: Role::Admin,
            group: None,
            once: false,
        };
        let now = Timestamp::now();
        let record = TokenRecord::new(
            token.hash(),
            purpose,
            "administrator".into(),
            now,
            LOGIN_TTL_MS,
        );

        let change = AccessChange::Secure {
            authority: Some(self.identity.seal(authority).await?),
            id: token.id(),
            token: record,
            required: false,
        };
        self.change_access(change, reason).await?;
        Ok(token)
    }
}
