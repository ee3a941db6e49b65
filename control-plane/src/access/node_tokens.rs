//! Join tokens that were made before the cluster, so that a Helm chart can give one to the members and to Kong's pods at once.

use kctl_net::tls::{Token, read};
use kctl_shared::certificate::{DAY_MS, UNLIMITED_USES};
use kctl_shared::fault::Fault;
use kctl_shared::time::Timestamp;

use super::identity::MemberIdentity;
use crate::state::access::{AccessChange, TokenPurpose, TokenRecord};

/// Nothing renews such a token, so it lasts as long as a new authority.
const LASTS_MS: u64 = 10 * 365 * DAY_MS;

impl MemberIdentity {
    /// On the leader, creates the tokens of `[node_tokens]` that the cluster does not know. A revoked one stays revoked.
    pub(super) async fn adopt_node_tokens(&self) -> Result<(), Fault> {
        let leads = self.consensus.watch_leadership().borrow().is_leader;
        if !leads || !self.consensus.with_state(|s| s.access.is_secured()) {
            return Ok(());
        }

        for (group, path) in &self.config.node_tokens {
            let token: Token = read(path)?.parse()?;
            if self
                .consensus
                .with_state(|s| s.access.tokens.contains_key(&token.id()))
            {
                continue;
            }
            let purpose = TokenPurpose::Nodes {
                group: group.clone(),
                uses: UNLIMITED_USES,
            };
            let name = purpose.to_string();
            let record = TokenRecord::new(token.hash(), purpose, name, Timestamp::now(), LASTS_MS);
            self.commit(AccessChange::CreateToken {
                id: token.id(),
                token: record,
            })
            .await?;
        }
        Ok(())
    }
}
