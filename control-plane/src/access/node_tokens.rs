//! Registers the join tokens of `[node_tokens]`. They are made before the cluster exists, so that a
//! Helm chart can give the same token to the members and to Kong's pods.

use kctl_net::tls::{Token, read};
use kctl_protocol::certificate::{DAY_MS, UNLIMITED_USES};
use kctl_protocol::fault::Fault;
use kctl_protocol::time::Timestamp;
use kctl_state::state::access::{AccessChange, TokenPurpose, TokenRecord};

use super::identity::MemberIdentity;

/// Nothing renews such a token, so it lasts as long as a new authority.
const LIFETIME_MS: u64 = 10 * 365 * DAY_MS;

impl MemberIdentity {
    /// On the leader, registers the tokens that the state has no record of. A revoked token has
    /// one, and is not registered again.
    pub(super) async fn adopt_node_tokens(&self) -> Result<(), Fault> {
        // A new cluster first commits its certificate authority and first token (`is_secured`).
        if !self.consensus.is_leader()
            || !self.consensus.with_state(|state| state.access.is_secured())
        {
            return Ok(());
        }

        for (group, path) in &self.config.node_tokens {
            let token: Token = read(path)?.parse()?;
            if self
                .consensus
                .with_state(|state| state.access.tokens.contains_key(&token.id()))
            {
                continue;
            }
            let purpose = TokenPurpose::Nodes {
                group: group.clone(),
                uses: UNLIMITED_USES,
            };
            let name = purpose.to_string();
            let record =
                TokenRecord::new(token.hash(), purpose, name, Timestamp::now(), LIFETIME_MS);
            self.commit(AccessChange::CreateToken {
                id: token.id(),
                token: record,
            })
            .await?;
        }
        Ok(())
    }
}
