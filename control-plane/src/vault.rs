//! Seals the cluster's secrets: plugin configurations, which a majority of members stores beside the artifacts, and short ones such
//! as the key of the authority.

pub mod keys;

use bytes::Bytes;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use tokio_util::sync::CancellationToken;

use crate::artifacts::Artifacts;
use crate::artifacts::sealed::{self, id_of, lacks_key, sealed_with};
use crate::membership::controller::HoldingsByMember;
use crate::raft::Consensus;
use crate::state::sealing::Sealing;
use crate::state::{ClusterState, Command, SealingKey};

/// Keeps former keys apart from other sealed data.
const FORMER: &str = "former sealing key";

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct Vault {
    /// The keys of the member's `sealing_key_file`. The member wants the cluster to use the first key.
    own: Vec<SealingKey>,
    artifacts: Artifacts,
    consensus: Consensus,
}

/// The public ids of keys.
pub fn ids(keys: &[SealingKey]) -> Vec<String> {
    keys.iter().map(id_of).collect()
}

impl Vault {
    pub fn new(own: Vec<SealingKey>, artifacts: Artifacts, consensus: Consensus) -> Self {
        Self {
            own,
            artifacts,
            consensus,
        }
    }

    /// The ids of the keys in this member's file.
    pub fn own_ids(&self) -> Vec<String> {
        ids(&self.own)
    }

    /// Checks that this member can open the cluster's secrets.
    ///
    /// # Errors
    /// `SEALING_KEY_WRONG`.
    pub async fn check(&self) -> Result<(), Fault> {
        if self.consensus.with_state(keys::in_use).is_some() {
            return self.key().await.map(drop);
        }

        // Only the stored data tells which key the members had.
        let mut lacking = Ok(());
        for digest in self.consensus.with_state(ClusterState::sealed_artifacts) {
            let Some(id) = self
                .artifacts
                .get_sealed(&digest)
                .await
                .ok()
                .and_then(|bytes| sealed_with(&bytes))
            else {
                continue;
            };
            lacking = self.find(&id).map(drop);
            if lacking.is_ok() {
                break;
            }
        }
        lacking
    }

    /// Checks that a new member with the keys `theirs` could open the cluster's secrets.
    ///
    /// # Errors
    /// `SEALING_KEY_WRONG`.
    pub fn check_joiner(&self, member: u64, theirs: &[String]) -> Result<(), Fault> {
        let needed = self.consensus.with_state(|s| match keys::in_use(s) {
            Some(_) => keys::needed(s),
            None => self.own.first().map(id_of),
        });
        keys::check(needed.as_deref(), &format!("member {member}"), theirs)
    }

    /// Changes to this member's first key once all members have it. Only the leader calls this.
    ///
    /// # Errors
    /// `SEALING_KEY_WRONG`, `NO_QUORUM`.
    pub async fn follow(&self, members: &HoldingsByMember) -> Result<(), Fault> {
        let Some(new) = self.own.first() else {
            return Ok(());
        };
        let key = id_of(new);
        let change = |s: &ClusterState| -> Result<Command, Fault> {
            let ring = self.ring(s);
            keys::check(keys::in_use(s).as_deref(), "this member", &ids(&ring))?;
            let former = ring
                .iter()
                .filter(|old| *old != new)
                .map(|old| sealed::seal(new, FORMER, &old.0));
            let sealing = Sealing {
                key: key.clone(),
                former: former.collect::<Result<_, _>>()?,
            };
            let replaces = s.sealing.as_ref().map(|sealing| sealing.key.clone());
            Ok(Command::ChangeSealingKey {
                sealing,
                replaces,
                minted: s.sealing_key.is_some(),
            })
        };

        let Some(command) = self
            .consensus
            .with_state(|s| keys::is_due(s, members, &key).then(|| change(s)))
        else {
            return Ok(());
        };
        self.propose(command?).await
    }

    /// Writes a snapshot after each change of the key, until `shutdown`. Without it, the next start could find the state from
    /// before the newest entry, and ask for the former key.
    ///
    /// # Errors
    /// `INTERNAL`.
    pub async fn keep_stored(&self, shutdown: &CancellationToken) -> Result<(), Fault> {
        let recorded = || {
            self.consensus
                .with_state(|s| s.sealing.as_ref().map(|sealing| sealing.key.clone()))
        };
        let mut applied = self.consensus.watch_applied();
        let mut stored = recorded();
        while let Some(Ok(())) = shutdown.run_until_cancelled(applied.changed()).await {
            let key = recorded();
            if key != stored {
                self.consensus.snapshot().await?;
                tracing::info!(key, "the cluster has changed its sealing key");
                stored = key;
            }
        }
        Ok(())
    }

    /// Seals and stores `plain`; returns once a majority of members has it. [`Self::open`] needs the same `about`.
    ///
    /// # Errors
    /// `NO_QUORUM`, `ARTIFACT_STORE`.
    pub async fn keep(&self, about: &str, plain: &[u8]) -> Result<Digest, Fault> {
        let bytes = Bytes::from(sealed::seal(&self.key().await?, about, plain)?);
        let digest = Digest::of(&bytes);
        self.artifacts.put(&digest, bytes.into()).await?;
        self.artifacts.replicate(&digest).await?;
        Ok(digest)
    }

    /// # Errors
    /// `ARTIFACT_NOT_FOUND`, `SEALING_KEY_WRONG`, `ARTIFACT_STORE`.
    pub async fn open(&self, about: &str, digest: &Digest) -> Result<Vec<u8>, Fault> {
        self.artifacts.ensure(digest).await?;
        let bytes = self.artifacts.get_sealed(digest).await?;
        self.unseal(about, &bytes)
    }

    /// Seals a short secret, to be stored with the replicated state.
    ///
    /// # Errors
    /// `NO_QUORUM`, `INTERNAL`.
    pub async fn seal(&self, about: &str, plain: &[u8]) -> Result<Vec<u8>, Fault> {
        sealed::seal(&self.key().await?, about, plain)
    }

    /// Opens what [`Self::seal`] sealed.
    ///
    /// # Errors
    /// `SEALING_KEY_WRONG`.
    pub fn unseal(&self, about: &str, bytes: &[u8]) -> Result<Vec<u8>, Fault> {
        sealed::open(
            &self.find(&sealed_with(bytes).unwrap_or_default())?,
            about,
            bytes,
        )
    }

    /// Lets the cluster create its key if it has none, because only the leader can.
    ///
    /// # Errors
    /// `NO_QUORUM`, `SEALING_KEY_WRONG`.
    pub async fn prepare(&self) -> Result<(), Fault> {
        self.key().await.map(drop)
    }

    /// Every key that this member has or can open, each once.
    fn ring(&self, state: &ClusterState) -> Vec<SealingKey> {
        let wrapped = state.sealing.iter().flat_map(|sealing| &sealing.former);
        let former = wrapped.filter_map(|bytes| {
            let opened = self
                .own
                .iter()
                .find_map(|key| sealed::open(key, FORMER, bytes).ok())?;
            opened.try_into().ok().map(SealingKey)
        });

        let mut ring: Vec<_> = self
            .own
            .iter()
            .chain(&state.sealing_key)
            .cloned()
            .chain(former)
            .collect();
        ring.sort_by_key(|key| key.0);
        ring.dedup();
        ring
    }

    fn find(&self, id: &str) -> Result<SealingKey, Fault> {
        let found = self
            .consensus
            .with_state(|s| self.ring(s))
            .into_iter()
            .find(|key| id_of(key) == id);
        found.ok_or_else(|| lacks_key("this member", id))
    }

    /// The key that seals.
    async fn key(&self) -> Result<SealingKey, Fault> {
        let in_use = || {
            self.consensus
                .with_state(keys::in_use)
                .or_else(|| self.own.first().map(id_of))
        };
        if in_use().is_none() {
            self.propose(Command::MintSealingKey {
                key: SealingKey(rand::random()),
            })
            .await?;
        }
        let none = || {
            Fault::new(Code::NO_QUORUM, "the cluster has no sealing key yet")
                .hint("kctl cluster status")
        };
        self.find(&in_use().ok_or_else(none)?)
    }

    /// A rejection means that another command about the key was committed first.
    async fn propose(&self, command: Command) -> Result<(), Fault> {
        let proposed = self.consensus.propose(vec![command]).await;
        proposed
            .map(drop)
            .map_err(|e| Fault::new(Code::NO_QUORUM, e.to_string()).hint("kctl cluster status"))
    }
}
