//! A content-addressed store on every member, outside the Raft log. It has the archives of plugin
//! releases, and encrypted ("sealed") plugin configurations. The catalogue is the list of releases
//! in the replicated state.
//!
//! An artifact counts as stored once the file and its directory are synced. A release is committed
//! only after a majority of the voters has its artifact. A member that lacks an artifact of the
//! catalogue fetches it from a peer. A [`sweep`] deletes the releases that have left the catalogue.

pub mod conditions;
mod peer;
mod read_cache;
mod reports;
pub(crate) mod sealed;
mod store;
mod sweep;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use kctl_net::network::Dialer;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::plural;
use kctl_raft::{Consensus, MemberInfo};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use read_cache::ReadCache;
use store::FileStore;

pub use read_cache::CachedArtifact;
pub use reports::MemberKeys;
pub use store::outline;
pub(crate) use store::{file_name, verify_digest};

/// How often a member looks for missing artifacts of the catalogue.
const REPAIR_INTERVAL: Duration = Duration::from_secs(5);
/// How long sealed files are kept although the state does not refer to them. They are stored
/// before their log entry is committed, so a young file may still get its reference.
const UNREFERENCED_GRACE: Duration = Duration::from_hours(1);
/// How long a peer may take to answer a question that transfers no file.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// This member's store, with the means to copy artifacts to and from its peers. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Artifacts {
    data_dir: Arc<Path>,
    store: Arc<FileStore>,
    sweeper: Arc<sweep::Sweeper>,
    read_cache: Arc<ReadCache>,
    consensus: Consensus,
    dialer: Dialer,
    member_keys: MemberKeys,
}

impl Artifacts {
    /// # Errors
    /// `ARTIFACT_STORE` when the directory cannot be used.
    pub fn open(
        data_dir: &Path,
        consensus: Consensus,
        dialer: Dialer,
        member_keys: MemberKeys,
    ) -> Result<Self, Fault> {
        let store = Arc::new(FileStore::open(&data_dir.join("artifacts"))?);
        Ok(Self {
            data_dir: data_dir.into(),
            store,
            sweeper: Arc::default(),
            read_cache: Arc::default(),
            consensus,
            dialer,
            member_keys,
        })
    }

    /// A release's artifact, for an agent or a user. Fetches it from a peer if this member lacks
    /// it.
    ///
    /// # Errors
    /// `ARTIFACT_NOT_FOUND`, also for sealed configurations, which must not be served this way;
    /// `ARTIFACT_STORE`.
    pub async fn open_release(&self, digest: &Digest) -> Result<CachedArtifact, Fault> {
        if self.has_left_catalogue(digest).await {
            return Err(not_a_release(digest));
        }
        let read = async {
            self.fetch_if_missing(digest).await?;
            let blob = self.get(digest).await?;
            if store::is_sealed(&blob) {
                return Err(not_a_release(digest));
            }
            Ok(blob)
        };
        self.read_cache.get_or_read(digest, read).await
    }

    /// Whether the leader confirms that the release was deleted from the catalogue. Its file may
    /// still be here until the next sweep. Without an answer, the release counts as present.
    async fn has_left_catalogue(&self, digest: &Digest) -> bool {
        self.find_unneeded([*digest].into())
            .await
            .is_ok_and(|unneeded| !unneeded.is_empty())
    }

    fn peers(&self) -> Vec<(u64, MemberInfo)> {
        let me = self.consensus.id();
        self.consensus
            .members()
            .into_iter()
            .filter(|(id, _)| *id != me)
            .collect()
    }

    /// Copies an artifact to the other voters. Returns the number of copies as soon as a majority
    /// of the voters, including this one, has it. The other members fetch it by themselves.
    ///
    /// # Errors
    /// `NO_QUORUM` if a majority did not confirm.
    pub async fn replicate(&self, digest: &Digest) -> Result<usize, Fault> {
        let blob = &self.get(digest).await?;
        let other_voters: Vec<_> = self
            .peers()
            .into_iter()
            .filter(|(_, member)| member.voter)
            .collect();
        let voters = 1 + other_voters.len();
        let majority = voters / 2 + 1;
        let mut copies = 1;

        let send = |(id, member): (u64, MemberInfo)| async move {
            let sent = peer::send(&member.address.raft, &self.dialer, *digest, blob).await;
            if let Err(fault) = &sent {
                tracing::warn!(member = id, %fault, "cannot copy the artifact to a member");
            }
            sent
        };
        let mut transfers: FuturesUnordered<_> = other_voters.into_iter().map(send).collect();

        while copies < majority {
            let Some(sent) = transfers.next().await else {
                let members = plural::count(voters, "member");
                let message = format!("only {copies} of {members} stored the artifact");
                return Err(Fault::new(Code::NO_QUORUM, message).hint("kctl cluster status"));
            };
            if sent.is_ok() {
                copies += 1;
            }
        }
        Ok(copies)
    }

    /// Fetches the artifact from a peer if this member lacks it.
    ///
    /// # Errors
    /// `ARTIFACT_NOT_FOUND` if no reachable member has it.
    pub async fn fetch_if_missing(&self, digest: &Digest) -> Result<(), Fault> {
        if self.store.has(digest) {
            return Ok(());
        }
        for (id, member) in self.peers() {
            let url = &member.address.raft;
            let blob = match peer::fetch(url, &self.dialer, digest, self.spool()).await {
                Ok(blob) => blob,
                Err(fault) => {
                    tracing::debug!(
                        member = id,
                        %digest,
                        %fault,
                        "the peer did not send the artifact"
                    );
                    continue;
                }
            };
            match self.put(digest, blob).await {
                Ok(()) => return Ok(()),
                Err(fault) if fault.code == Code::ARTIFACT_STORE => {
                    tracing::warn!(%digest, %fault, "cannot store a fetched artifact")
                }
                Err(fault) => {
                    tracing::warn!(member = id, %digest, %fault, "a peer sent an invalid artifact")
                }
            }
        }
        Err(self
            .consensus
            .with_state(|state| conditions::describe_loss(state, digest)))
    }

    /// Fetches missing artifacts and deletes unneeded ones until `shutdown`.
    pub async fn run(self, shutdown: CancellationToken) {
        let started_at = Instant::now();
        loop {
            self.clean_up_releases().await;

            let referenced = self.consensus.with_state(|state| state.artifacts());
            // Soon after a start, the member may not have applied the entries that refer to its
            // sealed files yet.
            if started_at.elapsed() > UNREFERENCED_GRACE {
                self.clean_up_sealed_files(referenced.clone()).await;
            }
            self.fetch_all_missing(&referenced).await;

            // Cancel-safe: no work is under way here.
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(REPAIR_INTERVAL) => {}
            }
        }
    }

    async fn clean_up_releases(&self) {
        match self.sweep().await {
            Err(fault) if fault.code == Code::ARTIFACT_STORE => {
                tracing::warn!(%fault, "cannot delete releases that are no longer needed")
            }
            // The leader must confirm a deletion. Without one, the files stay until a later sweep.
            Err(_) | Ok(()) => {}
        }
    }

    async fn clean_up_sealed_files(&self, mut referenced: BTreeSet<Digest>) {
        // A running backup has reserved the files of its older state, and still needs them.
        referenced.extend(self.list_reserved());
        let deletion = self.delete_unreferenced_sealed(referenced, UNREFERENCED_GRACE);
        if let Err(fault) = deletion.await {
            tracing::warn!(%fault, "cannot delete saved configurations that are no longer needed");
        }
    }

    async fn fetch_all_missing(&self, referenced: &BTreeSet<Digest>) {
        for digest in referenced {
            if let Err(fault) = self.fetch_if_missing(digest).await {
                tracing::warn!(%fault, "cannot fetch a missing artifact; retrying");
            }
        }
    }
}

fn not_a_release(digest: &Digest) -> Fault {
    Fault::new(
        Code::ARTIFACT_NOT_FOUND,
        format!("{digest} is not a release"),
    )
    .hint("kctl plugin list")
}
