//! Encrypts (*seals*) the cluster's secrets.
//!
//! Sealed plugin configurations are stored beside the artifacts, on a majority of members. Short
//! secrets, such as the key of the certificate authority, go into the replicated state.
//!
//! The key comes from the members' `sealing_key_file`. Without that file, the cluster creates
//! (*mints*) a key and keeps it in its state. A rotation re-encrypts no data: the former keys are
//! sealed with the new one and kept in the state.

pub mod keys;

use bytes::Bytes;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use tokio_util::sync::CancellationToken;

use crate::artifacts::Artifacts;
use crate::artifacts::sealed::{self, id_of, missing_key_error, sealed_with};
use crate::membership::HoldingsByMember;
use crate::raft::Consensus;
use crate::state::sealing::Sealing;
use crate::state::{ClusterState, Command, SealingKey};

/// Keeps former keys apart from other sealed data.
const FORMER_KEY_CONTEXT: &str = "former sealing key";

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct Vault {
    /// The keys of the member's `sealing_key_file`. The member wants the cluster to use the first
    /// key.
    file_keys: Vec<SealingKey>,
    artifacts: Artifacts,
    consensus: Consensus,
}

/// The public ids of keys.
pub fn ids(keys: &[SealingKey]) -> Vec<String> {
    keys.iter().map(id_of).collect()
}

impl Vault {
    pub fn new(file_keys: Vec<SealingKey>, artifacts: Artifacts, consensus: Consensus) -> Self {
        Self {
            file_keys,
            artifacts,
            consensus,
        }
    }

    /// The ids of the keys in this member's file.
    pub fn own_ids(&self) -> Vec<String> {
        ids(&self.file_keys)
    }

    /// Checks that this member can open the cluster's secrets.
    ///
    /// # Errors
    /// `SEALING_KEY_WRONG`.
    pub async fn check(&self) -> Result<(), Fault> {
        if self.consensus.with_state(keys::current_key_id).is_some() {
            return self.current_key().await.map(drop);
        }

        // The state names no key, so only the stored data tells which key the members had. It is
        // enough to have the key of one stored file.
        let mut result = Ok(());
        for digest in self.consensus.with_state(ClusterState::sealed_artifacts) {
            let Ok(bytes) = self.artifacts.get_sealed(&digest).await else {
                continue;
            };
            let Some(id) = sealed_with(&bytes) else {
                continue;
            };
            result = self.find(&id).map(drop);
            if result.is_ok() {
                break;
            }
        }
        result
    }

    /// Checks that a new member with the keys `key_ids` could open the cluster's secrets.
    ///
    /// # Errors
    /// `SEALING_KEY_WRONG`.
    pub fn check_joiner(&self, member: u64, key_ids: &[String]) -> Result<(), Fault> {
        let needed = self
            .consensus
            .with_state(|state| match keys::current_key_id(state) {
                Some(_) => keys::required_file_key_id(state),
                // Until the state names a key, the leader seals with the first one of its file.
                None => self.file_keys.first().map(id_of),
            });
        keys::ensure_has_key(needed.as_deref(), &format!("member {member}"), key_ids)
    }

    /// Changes to this member's first key once all members have it. Only the leader calls this.
    ///
    /// # Errors
    /// `SEALING_KEY_WRONG`, `NO_QUORUM`.
    pub async fn rotate_key_if_due(&self, members: &HoldingsByMember) -> Result<(), Fault> {
        let Some(new_key) = self.file_keys.first() else {
            return Ok(());
        };
        let key = id_of(new_key);
        let command = self.consensus.with_state(|state| {
            keys::is_rotation_due(state, members, &key).then(|| self.build_rotation(state, new_key))
        });
        match command {
            Some(command) => self.propose(command?).await,
            None => Ok(()),
        }
    }

    /// Builds the command that changes to `new_key`, with every other key sealed by it.
    fn build_rotation(&self, state: &ClusterState, new_key: &SealingKey) -> Result<Command, Fault> {
        let key_ring = self.key_ring(state);
        // Without the current key in the ring, the existing secrets would become unreadable.
        keys::ensure_has_key(
            keys::current_key_id(state).as_deref(),
            "this member",
            &ids(&key_ring),
        )?;

        let former = key_ring
            .iter()
            .filter(|key| *key != new_key)
            .map(|key| sealed::seal(new_key, FORMER_KEY_CONTEXT, &key.0))
            .collect::<Result<_, _>>()?;
        Ok(Command::ChangeSealingKey {
            sealing: Sealing {
                key: id_of(new_key),
                former,
            },
            replaces: state.sealing.as_ref().map(|sealing| sealing.key.clone()),
            minted: state.sealing_key.is_some(),
        })
    }

    /// Writes a snapshot after each change of the key, until `shutdown`. Without it, the next start
    /// could find the state from before the newest entry, and ask for the former key.
    ///
    /// # Errors
    /// `INTERNAL`.
    pub async fn snapshot_after_rotations(
        &self,
        shutdown: &CancellationToken,
    ) -> Result<(), Fault> {
        let recorded_key = || {
            self.consensus
                .with_state(|state| state.sealing.as_ref().map(|sealing| sealing.key.clone()))
        };
        let mut applied = self.consensus.watch_applied();
        let mut key_in_snapshot = recorded_key();
        while let Some(Ok(())) = shutdown.run_until_cancelled(applied.changed()).await {
            let key = recorded_key();
            if key != key_in_snapshot {
                self.consensus.write_snapshot().await?;
                tracing::info!(key, "the cluster has changed its sealing key");
                key_in_snapshot = key;
            }
        }
        Ok(())
    }

    /// Seals and stores `plaintext`; returns once a majority of members has it.
    /// [`Self::load_and_unseal`] needs the same `context`.
    ///
    /// # Errors
    /// `NO_QUORUM`, `ARTIFACT_STORE`.
    pub async fn seal_and_store(&self, context: &str, plaintext: &[u8]) -> Result<Digest, Fault> {
        let bytes = Bytes::from(self.seal(context, plaintext).await?);
        let digest = Digest::of(&bytes);
        self.artifacts.put(&digest, bytes.into()).await?;
        self.artifacts.replicate(&digest).await?;
        Ok(digest)
    }

    /// Reads and unseals stored data, which it fetches from a peer if necessary.
    ///
    /// # Errors
    /// `ARTIFACT_NOT_FOUND`, `SEALING_KEY_WRONG`, `ARTIFACT_STORE`.
    pub async fn load_and_unseal(&self, context: &str, digest: &Digest) -> Result<Vec<u8>, Fault> {
        self.artifacts.fetch_if_missing(digest).await?;
        let bytes = self.artifacts.get_sealed(digest).await?;
        self.unseal(context, &bytes)
    }

    /// Seals a short secret, to be stored with the replicated state.
    ///
    /// # Errors
    /// `NO_QUORUM`, `INTERNAL`.
    pub async fn seal(&self, context: &str, plaintext: &[u8]) -> Result<Vec<u8>, Fault> {
        sealed::seal(&self.current_key().await?, context, plaintext)
    }

    /// Opens what [`Self::seal`] sealed.
    ///
    /// # Errors
    /// `SEALING_KEY_WRONG`.
    pub fn unseal(&self, context: &str, bytes: &[u8]) -> Result<Vec<u8>, Fault> {
        let key_id = sealed_with(bytes).unwrap_or_default();
        sealed::open(&self.find(&key_id)?, context, bytes)
    }

    /// Creates the cluster's key if it has none. Only the leader can do that.
    ///
    /// # Errors
    /// `NO_QUORUM`, `SEALING_KEY_WRONG`.
    pub async fn ensure_key(&self) -> Result<(), Fault> {
        self.current_key().await.map(drop)
    }

    /// Every key that this member has or can open, each once.
    fn key_ring(&self, state: &ClusterState) -> Vec<SealingKey> {
        let wrapped = state.sealing.iter().flat_map(|sealing| &sealing.former);
        let former = wrapped.filter_map(|bytes| {
            let opened = self
                .file_keys
                .iter()
                .find_map(|key| sealed::open(key, FORMER_KEY_CONTEXT, bytes).ok())?;
            opened.try_into().ok().map(SealingKey)
        });

        let mut key_ring: Vec<_> = self
            .file_keys
            .iter()
            .chain(&state.sealing_key)
            .cloned()
            .chain(former)
            .collect();
        key_ring.sort_by_key(|key| key.0);
        key_ring.dedup();
        key_ring
    }

    fn find(&self, id: &str) -> Result<SealingKey, Fault> {
        let found = self
            .consensus
            .with_state(|state| self.key_ring(state))
            .into_iter()
            .find(|key| id_of(key) == id);
        found.ok_or_else(|| missing_key_error("this member", id))
    }

    /// The key for sealing new data. Mints one if neither the cluster nor this member has any.
    async fn current_key(&self) -> Result<SealingKey, Fault> {
        let in_use = || {
            self.consensus
                .with_state(keys::current_key_id)
                .or_else(|| self.file_keys.first().map(id_of))
        };
        if in_use().is_none() {
            self.propose(Command::MintSealingKey {
                key: SealingKey(rand::random()),
            })
            .await?;
        }
        let id = in_use().ok_or_else(|| {
            Fault::new(Code::NO_QUORUM, "the cluster has no sealing key yet")
                .hint("kctl cluster status")
        })?;
        self.find(&id)
    }

    /// Ignores a rejection, which means that another command about the key was committed first.
    async fn propose(&self, command: Command) -> Result<(), Fault> {
        let proposed = self.consensus.propose(vec![command]).await;
        proposed
            .map(drop)
            .map_err(|e| Fault::new(Code::NO_QUORUM, e.to_string()).hint("kctl cluster status"))
    }
}
