//! The value of the dashboard's cookie: a person's token, sealed with the cluster's key.
//!
//! Browsers send a cookie to every port of a host, so it must not be the token itself. Any member
//! can open it, so a session survives restarts and load balancers.

use std::collections::BTreeMap;

use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::time::Timestamp;
use kctl_storage::vault::Vault;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

const SEALING_CONTEXT: &str = "dashboard session";
const LIFETIME_MS: u64 = 12 * 3_600_000;
/// Most ended sessions that a member remembers.
const MAX_ENDED: usize = 10_000;

#[derive(Debug)]
pub(super) struct Sessions {
    vault: Vault,
    /// Sessions whose owners logged out on this member, until they would have expired.
    ended: Mutex<BTreeMap<Digest, Timestamp>>,
}

#[derive(Serialize, Deserialize)]
struct Session {
    token: String,
    until: Timestamp,
}

impl Sessions {
    pub(super) fn new(vault: Vault) -> Self {
        Self {
            vault,
            ended: Mutex::default(),
        }
    }

    /// Begins a session for a token, and returns the value of its cookie.
    pub(super) async fn begin(&self, token: &str) -> Result<String, Fault> {
        let session = Session {
            token: token.to_owned(),
            until: Timestamp::now().plus_ms(LIFETIME_MS),
        };
        let json = serde_json::to_vec(&session).unwrap_or_default();
        let sealed = self.vault.seal(SEALING_CONTEXT, &json).await?;
        Ok(hex::encode(sealed))
    }

    /// Unseals a cookie. The digest of the sealed bytes is the session's id.
    fn open(&self, cookie: &str) -> Option<(Digest, Session)> {
        let sealed = hex::decode(cookie).ok()?;
        let json = self.vault.unseal(SEALING_CONTEXT, &sealed).ok()?;
        let session = serde_json::from_slice(&json).ok()?;
        Some((Digest::of(&sealed), session))
    }

    /// The token of a session that has not ended.
    pub(super) fn token(&self, cookie: &str) -> Option<String> {
        let (id, Session { token, until }) = self.open(cookie)?;
        let has_ended = self.ended.lock().contains_key(&id);
        (!has_ended && Timestamp::now() < until).then_some(token)
    }

    /// Logs a session out. Only this member remembers that.
    pub(super) fn end(&self, cookie: &str) {
        let Some((id, session)) = self.open(cookie) else {
            return;
        };
        let mut ended = self.ended.lock();
        let now = Timestamp::now();
        ended.retain(|_, until| now < *until);
        // The limit bounds the memory. Beyond it, the session stays valid until it expires.
        if ended.len() < MAX_ENDED {
            ended.insert(id, session.until);
        }
    }
}
