//! Encrypts ("seals") the cluster's secrets.
//!
//! Sealed plugin configurations are stored beside the artifacts, on a majority of members. Short
//! secrets, such as the key of the certificate authority, go into the replicated state.
//!
//! Data opens only for the purpose (`context`) that it was sealed for.
//!
//! The key comes from the members' `sealing_key_file`. Without that file, the cluster creates a key
//! and keeps it in its state. A rotation re-encrypts no data: the former keys are sealed with the
//! new one and kept in the state.
//!
//! In the state, `sealing_key` is the key that the cluster has created ("minted"). `sealing` is the
//! result of the last rotation: the id of the current key, and the sealed former keys.

pub mod keys;

use bytes::Bytes;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_raft::Consensus;
use kctl_state::state::sealing::Sealing;
use kctl_state::state::{ClusterState, Command, SealingKey};
use tokio_util::sync::CancellationToken;

use crate::artifacts::Artifacts;
use crate::artifacts::sealed::{self, id_of, missing_key_error, sealed_with};
use crate::member_report::MemberReports;

/// Keeps former keys apart from other sealed data.
const FORMER_KEY_CONTEXT: &str = "former sealing key";

/// Seals and unseals data with the keys that this member has. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Vault {
    /// The keys of the member's `sealing_key_file`. The cluster changes to the first of them once
    /// it comes first in the file of every member.
    file_keys: Vec<SealingKey>,
    artifacts: Artifacts,
    consensus: Consensus,
}

/// The public ids of keys.
pub fn ids(keys: &[SealingKey]) -> Vec<String> {
    keys.iter().map(id_of).collect()
}

/// The id of the key that the last rotation changed to.
fn last_rotation_key_id(state: &ClusterState) -> Option<String> {
    state.sealing.as_ref().map(|sealing| sealing.key.clone())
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
        match self.consensus.with_state(keys::current_key_id) {
            Some(id) => self.find_key(&id).map(drop),
            None => self.check_key_of_stored_files().await,
        }
    }

    /// Checks that this member has the key of at least one sealed file, if there are any. While the
    /// state names no key, only these files show which key the members have used.
    async fn check_key_of_stored_files(&self) -> Result<(), Fault> {
        let mut last_error = None;
        for digest in self.consensus.with_state(ClusterState::sealed_artifacts) {
            // A file that this member cannot read says nothing about the key.
            let Ok(bytes) = self.artifacts.get_sealed(&digest).await else {
                continue;
            };
            let Some(id) = sealed_with(&bytes) else {
                continue;
            };
            match self.find_key(&id) {
                Ok(_) => return Ok(()),
                Err(fault) => last_error = Some(fault),
            }
        }
        last_error.map_or(Ok(()), Err)
    }

    /// Checks that a new member with the keys `key_ids` could open the cluster's secrets.
    ///
    /// # Errors
    /// `SEALING_KEY_WRONG`.
    pub fn check_joiner(&self, member: u64, key_ids: &[String]) -> Result<(), Fault> {
        let needed = self
            .consensus
            .with_state(|state| self.key_id_required_to_join(state));
        keys::ensure_has_key(needed.as_deref(), &format!("member {member}"), key_ids)
    }

    /// The key that a new member needs in its file. It needs none if the cluster has created its
    /// key, which it gets with the replicated state.
    fn key_id_required_to_join(&self, state: &ClusterState) -> Option<String> {
        if keys::current_key_id(state).is_some() {
            keys::required_file_key_id(state)
        } else {
            // Until the state names a key, the leader seals with the first one of its file.
            self.file_keys.first().map(id_of)
        }
    }

    /// Changes to this member's first key once all members have it first. Only the leader calls it.
    ///
    /// # Errors
    /// `SEALING_KEY_WRONG`, `NO_QUORUM`.
    pub async fn rotate_key_if_due(&self, members: &MemberReports) -> Result<(), Fault> {
        let Some(new_key) = self.file_keys.first() else {
            return Ok(());
        };
        let new_id = id_of(new_key);
        let rotation = self.consensus.with_state(|state| {
            if !keys::is_rotation_due(state, members, &new_id) {
                return Ok(None);
            }
            self.build_rotation(state, new_key).map(Some)
        })?;
        match rotation {
            Some(command) => self.propose(command).await,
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
            .map(|SealingKey(secret)| sealed::seal(new_key, FORMER_KEY_CONTEXT, secret))
            .collect::<Result<_, _>>()?;
        Ok(Command::ChangeSealingKey {
            sealing: Sealing {
                key: id_of(new_key),
                former,
            },
            // These two fields are preconditions. The state machine rejects the command if another
            // one has rotated or created a key since this read.
            replaces: last_rotation_key_id(state),
            minted: state.sealing_key.is_some(),
        })
    }

    /// Writes a snapshot after each change of the key, until `shutdown`. Otherwise a restart could
    /// load a state from before the change, and demand the former key.
    ///
    /// # Errors
    /// `INTERNAL`.
    pub async fn snapshot_after_rotations(
        &self,
        shutdown: &CancellationToken,
    ) -> Result<(), Fault> {
        let mut applied = self.consensus.watch_applied();
        let mut key_in_snapshot = self.consensus.with_state(last_rotation_key_id);
        while let Some(Ok(())) = shutdown.run_until_cancelled(applied.changed()).await {
            let key = self.consensus.with_state(last_rotation_key_id);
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

    /// Seals `plaintext` without storing it, as for a short secret in the replicated state.
    ///
    /// # Errors
    /// `NO_QUORUM`, `INTERNAL`.
    pub async fn seal(&self, context: &str, plaintext: &[u8]) -> Result<Vec<u8>, Fault> {
        sealed::seal(&self.get_or_create_key().await?, context, plaintext)
    }

    /// Opens what [`Self::seal`] sealed.
    ///
    /// # Errors
    /// `SEALING_KEY_WRONG`.
    pub fn unseal(&self, context: &str, bytes: &[u8]) -> Result<Vec<u8>, Fault> {
        // Bytes that are not sealed get the empty id, for which `find_key` fails.
        let key_id = sealed_with(bytes).unwrap_or_default();
        sealed::open(&self.find_key(&key_id)?, context, bytes)
    }

    /// Creates the cluster's key if it has none. Only the leader can do that.
    ///
    /// # Errors
    /// `NO_QUORUM`, `SEALING_KEY_WRONG`.
    pub async fn ensure_key(&self) -> Result<(), Fault> {
        self.get_or_create_key().await.map(drop)
    }

    /// Collects every key that this member can use: those of its file, the one in the state, and
    /// the former keys that it can unseal.
    fn key_ring(&self, state: &ClusterState) -> Vec<SealingKey> {
        let mut key_ring = self.file_keys.clone();
        key_ring.extend(state.sealing_key.clone());
        if let Some(sealing) = &state.sealing {
            for sealed_key in &sealing.former {
                key_ring.extend(self.unseal_former_key(sealed_key));
            }
        }
        key_ring.sort_by_key(|SealingKey(secret)| *secret);
        key_ring.dedup();
        key_ring
    }

    /// Returns `None` if no key of this member's file opens `sealed_key`.
    fn unseal_former_key(&self, sealed_key: &[u8]) -> Option<SealingKey> {
        let bytes = self
            .file_keys
            .iter()
            .find_map(|key| sealed::open(key, FORMER_KEY_CONTEXT, sealed_key).ok())?;
        bytes.try_into().ok().map(SealingKey)
    }

    /// The id of the key that the state names, or else of the first key in this member's file.
    fn key_id_in_use(&self) -> Option<String> {
        self.consensus
            .with_state(keys::current_key_id)
            .or_else(|| self.file_keys.first().map(id_of))
    }

    fn find_key(&self, id: &str) -> Result<SealingKey, Fault> {
        let found = self
            .consensus
            .with_state(|state| self.key_ring(state))
            .into_iter()
            .find(|key| id_of(key) == id);
        found.ok_or_else(|| missing_key_error("this member", id))
    }

    /// The key for sealing new data. Creates one if neither the cluster nor this member has any.
    async fn get_or_create_key(&self) -> Result<SealingKey, Fault> {
        if self.key_id_in_use().is_none() {
            self.propose(Command::MintSealingKey {
                key: SealingKey(rand::random()),
            })
            .await?;
        }
        let id = self.key_id_in_use().ok_or_else(|| {
            Fault::new(Code::NO_QUORUM, "the cluster has no sealing key yet")
                .hint("kctl cluster status")
        })?;
        self.find_key(&id)
    }

    /// Fails only if Raft cannot commit the command. It drops the state machine's answer, because
    /// a rejection only means that another command about the key was committed first.
    async fn propose(&self, command: Command) -> Result<(), Fault> {
        let proposed = self.consensus.propose(vec![command]).await;
        proposed
            .map(drop)
            .map_err(|e| Fault::new(Code::NO_QUORUM, e.to_string()).hint("kctl cluster status"))
    }
}
