//! Deletes the files of releases that are not in the catalogue, the replicated list of releases:
//! pruned ones, and those of failed installs and uploads.
//!
//! A member's own catalogue cannot decide that. It may lag, and an upload stores its file before
//! the release is committed. So a sweep has three steps:
//!
//! 1. The member marks the files that its catalogue lacks.
//! 2. The leader says which of them neither the catalogue nor a [`Reservation`] needs.
//! 3. The member deletes these, if they are still marked. Storing a file again removes its mark, so
//!    an upload that begins after the leader's answer keeps its file.
//!
//! Nothing of this is on the disk, so a crash at any point only postpones the deletion.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{ASK_TIMEOUT, Artifacts, peer};

/// For how long the proposal of an interrupted upload may still be committed.
const LATE_COMMIT: Duration = Duration::from_mins(1);
/// How long the leader waits for a member to catch up and delete files.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(5);

/// While it lives on the leader, no member deletes these artifacts.
pub type Reservation = Arc<BTreeSet<Digest>>;

/// The [`Reservation`] of an upload. If the upload is interrupted and drops this value, its release
/// may still be committed, so the reservation lasts for another [`LATE_COMMIT`].
#[derive(Debug)]
pub struct UploadReservation(oneshot::Sender<()>);

impl UploadReservation {
    /// Ends the reservation at once. Call it only after the release was committed.
    pub fn end(self) {
        let Self(end) = self;
        // This fails only if the member is stopping, which ends the reservation too.
        let _ = end.send(());
    }
}

#[derive(Debug, Default)]
pub(super) struct Sweeper {
    reservations: Mutex<Vec<Weak<BTreeSet<Digest>>>>,
    /// Held during a sweep. A second one would mark files again that were stored meanwhile.
    sweep_lock: Arc<tokio::sync::Mutex<()>>,
}

impl Artifacts {
    pub fn reserve(&self, digests: BTreeSet<Digest>) -> Reservation {
        let reservation = Arc::new(digests);
        let mut all = self.sweeper.reservations.lock();
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&reservation));
        reservation
    }

    pub fn reserve_for_upload(&self, digest: Digest) -> UploadReservation {
        let reservation = self.reserve([digest].into());
        let (end, ended) = oneshot::channel();
        tokio::spawn(async move {
            // An error means that the sender was dropped without `end`.
            if ended.await.is_err() {
                tokio::time::sleep(LATE_COMMIT).await;
            }
            drop(reservation);
        });
        UploadReservation(end)
    }

    /// Step 2, on the leader: answers [`Self::find_unneeded`] with those of `digests` that are
    /// neither reserved nor in the catalogue.
    ///
    /// # Errors
    /// `NOT_LEADER`.
    pub(super) async fn select_unneeded(
        &self,
        mut digests: BTreeSet<Digest>,
    ) -> Result<BTreeSet<Digest>, Fault> {
        // Read the reservations before the catalogue. In the other order, an upload could commit
        // its release and end its reservation between the two reads, and both would miss it.
        digests = &digests - &self.list_reserved();
        self.consensus.ensure_linearizable().await?;
        Ok(self.missing_from_catalogue(digests))
    }

    pub(super) fn list_reserved(&self) -> BTreeSet<Digest> {
        let mut digests = BTreeSet::new();
        let reservations = self.sweeper.reservations.lock();
        for reserved in reservations.iter().filter_map(Weak::upgrade) {
            digests.extend(reserved.iter().copied());
        }
        digests
    }

    /// Those of `digests` that this member's catalogue lacks.
    fn missing_from_catalogue(&self, mut digests: BTreeSet<Digest>) -> BTreeSet<Digest> {
        self.consensus
            .with_state(|state| digests.retain(|digest| !state.releases.contains_key(digest)));
        digests
    }

    /// Asks the leader which of `digests` nothing needs.
    pub(super) async fn find_unneeded(
        &self,
        digests: BTreeSet<Digest>,
    ) -> Result<BTreeSet<Digest>, Fault> {
        let unlisted = self.missing_from_catalogue(digests);
        if unlisted.is_empty() {
            return Ok(unlisted);
        }
        let leader = self.consensus.watch_leadership().borrow().leader;
        let answer = async {
            let remote_leader = self.peers().into_iter().find(|(id, _)| Some(*id) == leader);
            match remote_leader {
                Some((_, member)) => {
                    peer::find_unneeded(&member.address.raft, &self.dialer, &unlisted).await
                }
                // Either this member leads, or it knows no leader and gets `NOT_LEADER` here.
                None => self.select_unneeded(unlisted).await,
            }
        };
        // Every download calls this function, but few get here. Boxing keeps their futures small.
        timeout(ASK_TIMEOUT, Box::pin(answer))
            .await
            .map_err(|_| Fault::new(Code::NO_QUORUM, "no leader answered in time"))?
    }

    /// Runs the three steps for this member's files.
    pub(super) async fn sweep(&self) -> Result<(), Fault> {
        let sweep_lock = self.sweeper.sweep_lock.clone().lock_owned().await;
        let unlisted = self.missing_from_catalogue(self.list_releases().await?);
        if unlisted.is_empty() {
            return Ok(());
        }
        self.store.mark(unlisted.clone());
        let unneeded = self.find_unneeded(unlisted).await?;
        self.delete_marked(unneeded, sweep_lock).await
    }

    /// Sweeps once this member has applied `index`. Returns those of `digests` that it still has.
    pub(super) async fn sweep_after(
        &self,
        index: u64,
        mut digests: BTreeSet<Digest>,
    ) -> Result<BTreeSet<Digest>, Fault> {
        let mut applied = self.consensus.watch_applied();
        let has_caught_up = applied.wait_for(|applied| *applied >= index).await.is_ok();
        if has_caught_up {
            self.sweep().await?;
        }
        digests.retain(|digest| self.store.has(digest));
        Ok(digests)
    }

    /// Starts a sweep on every member. Returns the members that may still have one of `digests`.
    pub async fn sweep_all_members(&self, digests: &BTreeSet<Digest>) -> Vec<u64> {
        let index = self.consensus.applied_index();
        let sweeps = self
            .consensus
            .members()
            .into_iter()
            .map(|(id, member)| async move {
                let sweep = self.sweep_member(id, &member.address.raft, index, digests);
                match timeout(SWEEP_TIMEOUT, sweep).await {
                    Ok(Ok(remaining)) if remaining.is_empty() => None,
                    // The member has kept a file, has failed, or has not answered.
                    _ => Some(id),
                }
            });
        join_all(sweeps).await.into_iter().flatten().collect()
    }

    /// Runs [`Self::sweep_after`] on the member `id`, which may be this one.
    async fn sweep_member(
        &self,
        id: u64,
        url: &str,
        index: u64,
        digests: &BTreeSet<Digest>,
    ) -> Result<BTreeSet<Digest>, Fault> {
        if id == self.consensus.id() {
            self.sweep_after(index, digests.clone()).await
        } else {
            peer::sweep(url, &self.dialer, index, digests).await
        }
    }
}
