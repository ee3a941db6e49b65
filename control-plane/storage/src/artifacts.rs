//! A content-addressed store on every member, outside the Raft log. It holds the archives of
//! releases, and plugin configurations (*entities*) in encrypted form (*sealed*).
//!
//! An artifact counts as stored once the file and its directory are synced. A release is committed
//! only after a majority of the voters has its artifact. A member that lacks an artifact of the
//! catalogue fetches it from a peer. A [`sweep`] deletes the releases that have left the catalogue.
//!
//! The service that transfers artifacts also carries each member's report about itself, its
//! [`Holdings`].

pub mod conditions;
mod peer;
mod read_cache;
pub(crate) mod sealed;
mod store;
mod sweep;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use kctl_net::network::Dialer;
use kctl_raft::{Consensus, MemberInfo};
use kctl_shared::certificate::CertificateReport;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::plural;
use kctl_shared::proto::raft::{HoldingsRequest, HoldingsResponse};
use kctl_shared::spec::DiskSpace;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::holdings::{self, Holdings, HoldingsByMember};
use read_cache::ReadCache;
use store::FileStore;

pub use peer::MemberKeys;
pub use read_cache::CachedArtifact;
pub use store::outline;
pub(crate) use store::{file_name, verify_digest};

/// How often a member looks for missing artifacts of the catalogue.
const REPAIR_INTERVAL: Duration = Duration::from_secs(5);
/// How long sealed entities are kept although the state does not refer to them. They are stored
/// before their log entry is committed, so a young file may still get its reference.
const UNREFERENCED_GRACE: Duration = Duration::from_secs(3_600);
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether a member counts its missing artifacts for a report, which checks every file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CountMissing {
    Yes,
    No,
}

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
    /// `ARTIFACT_NOT_FOUND`, also for saved entities, which only the node that re-creates them may
    /// read; `ARTIFACT_STORE`.
    pub async fn open_release(&self, digest: &Digest) -> Result<CachedArtifact, Fault> {
        // A member may have the file of a pruned release until its next sweep. Only the leader can
        // confirm the pruning; if it does not answer, the file is served.
        let unneeded = self
            .find_unneeded([*digest].into())
            .await
            .unwrap_or_default();
        if !unneeded.is_empty() {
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

    fn peers(&self) -> Vec<(u64, MemberInfo)> {
        let me = self.consensus.id();
        self.consensus
            .members()
            .into_iter()
            .filter(|(id, _)| *id != me)
            .collect()
    }

    /// Collects each member's report about itself, including this member's. Omits members that do
    /// not answer.
    pub async fn holdings(&self) -> HoldingsByMember {
        let members = &self.consensus.members();
        let mut answers = self.ask_peers(CountMissing::Yes).await;
        answers.push((self.consensus.id(), self.report(CountMissing::Yes)));

        let holdings = answers.into_iter().map(|(id, answer)| async move {
            Some((id, self.complete_holdings(answer, members.get(&id)).await?))
        });
        join_all(holdings).await.into_iter().flatten().collect()
    }

    /// Converts a member's answer. If the member is too old to report its feature level, finds the
    /// level with another request, and returns `None` if that fails.
    async fn complete_holdings(
        &self,
        answer: HoldingsResponse,
        member: Option<&MemberInfo>,
    ) -> Option<Holdings> {
        let (version, level) = match Level::from_wire(answer.feature_level) {
            Some(level) => (answer.version, level),
            None => {
                let probe = holdings::probe_level(&self.dialer, &member?.address.grpc);
                let level = tokio::time::timeout(ASK_TIMEOUT, probe).await.ok()??;
                (holdings::UNREPORTED_VERSION.to_owned(), level)
            }
        };
        Some(Holdings {
            applied_index: answer.applied_index,
            artifacts_missing: answer.artifacts_missing,
            first_missing: answer
                .first_missing
                .iter()
                .filter_map(|digest| digest.parse().ok())
                .collect(),
            disk: DiskSpace::new(answer.data_dir, answer.free_bytes, answer.total_bytes),
            version,
            level,
            certificate: CertificateReport::from_fields(
                answer.valid_from_ms,
                answer.valid_until_ms,
                answer.renewal_failure,
            ),
            sealing_keys: answer.sealing_keys,
        })
    }

    /// Asks every other member whether this one was removed from the cluster.
    pub async fn is_removed(&self) -> bool {
        // An answer from another epoch comes from a restored copy of the cluster.
        let epoch = self.consensus.epoch();
        self.ask_peers(CountMissing::No)
            .await
            .iter()
            .any(|(_, answer)| answer.removed && answer.epoch == epoch)
    }

    /// The answers of the other members that come in time.
    async fn ask_peers(&self, count_missing: CountMissing) -> Vec<(u64, HoldingsResponse)> {
        let question = HoldingsRequest {
            member: self.consensus.id(),
            artifacts: count_missing == CountMissing::Yes,
        };
        let answers = self.peers().into_iter().map(|(id, member)| async move {
            let call = peer::holdings(&member.address.raft, &self.dialer, question);
            let answer = tokio::time::timeout(ASK_TIMEOUT, call).await.ok()?;
            Some((id, answer.ok()?))
        });
        join_all(answers).await.into_iter().flatten().collect()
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
            sent.map_err(
                |fault| tracing::warn!(member = id, %fault, "cannot copy the artifact to a member"),
            )
        };
        let mut transfers: FuturesUnordered<_> = other_voters.into_iter().map(send).collect();

        while copies < majority {
            match transfers.next().await {
                Some(Ok(())) => copies += 1,
                Some(Err(())) => {}
                None => {
                    return Err(Fault::new(
                        Code::NO_QUORUM,
                        format!(
                            "only {copies} of {} stored the artifact",
                            plural::count(voters, "member")
                        ),
                    )
                    .hint("kctl cluster status"));
                }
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
            match peer::fetch(&member.address.raft, &self.dialer, digest, self.spool()).await {
                Ok(blob) => match self.put(digest, blob).await {
                    Ok(()) => return Ok(()),
                    Err(fault) => {
                        tracing::warn!(
                            member = id,
                            %digest,
                            %fault,
                            "a peer sent an invalid artifact"
                        )
                    }
                },
                Err(fault) => {
                    tracing::debug!(
                        member = id,
                        %digest,
                        %fault,
                        "the peer did not send the artifact"
                    )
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
            match self.sweep().await {
                Err(fault) if fault.code == Code::ARTIFACT_STORE => {
                    tracing::warn!(%fault, "cannot delete releases that are no longer needed")
                }
                // Without a leader, or with an older one, the files stay for now.
                Err(_) | Ok(()) => {}
            }

            let referenced = self.consensus.with_state(|state| state.artifacts());
            // Delete nothing soon after a start: the member may not have applied the entries that
            // refer to its files yet.
            if started_at.elapsed() > UNREFERENCED_GRACE
                && let Err(fault) = self
                    .delete_unreferenced_sealed(referenced.clone(), UNREFERENCED_GRACE)
                    .await
            {
                tracing::warn!(
                    %fault,
                    "cannot delete saved configurations that are no longer needed"
                );
            }
            for digest in referenced.iter().filter(|d| !self.store.has(d)) {
                if let Err(fault) = self.fetch_if_missing(digest).await {
                    tracing::warn!(%fault, "cannot fetch a missing artifact; retrying");
                }
            }
            // Cancel-safe: no work is under way here.
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(REPAIR_INTERVAL) => {}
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
