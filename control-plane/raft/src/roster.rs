//! Detects a member that returns under its old id with another store of Raft data on its disk. It
//! has forgotten its votes and entries, so Raft is not safe with it (I18 in invariants.md).
//!
//! Each store has a random id. The *roster* has the first store id that this member learned for
//! each member, and every message names the stores that its sender expects at both ends.
//! [`crate::introduction`] spreads the roster.
//!
//! The roster is not replicated state: the members that start a cluster must be in it before there
//! is a log.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Weak};

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::raft as pb;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::disk::{Disk, DiskWrite, corrupt};
use crate::types::{decode, encode};

const KEY: &[u8] = b"roster";
/// The id of every store that began without a roster, as after a restore.
pub(super) const UNNAMED: u64 = 1;

/// Store ids by member.
pub(super) type StoreIds = BTreeMap<u64, u64>;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct RosterRecord {
    /// The id of this store.
    own: u64,
    /// The roster itself.
    known: StoreIds,
    /// The member never starts on this store again, not even while the members that rejected it are
    /// down.
    rejected: bool,
}

#[derive(Clone, Debug)]
enum Participation {
    /// Raft's messages wait, because the other members have not accepted this store yet.
    Pending,
    Active,
    /// The member must end with this fault.
    Ended(Fault),
}

pub(super) struct Roster {
    pub member: u64,
    /// The log was empty when this member started.
    started_empty: bool,
    /// Weak, because a connection may outlive the member.
    disk: Weak<dyn Disk>,
    record: Mutex<RosterRecord>,
    participation: watch::Sender<Participation>,
}

impl Roster {
    /// Reads the roster, and gives a new store its id.
    ///
    /// # Errors
    /// `MEMBER_ID_REUSED`, `STORE_CORRUPT`, `STORE_WRITE_FAILED`.
    pub(super) fn open(
        path: &Path,
        disk: &Arc<dyn Disk>,
        member: u64,
        started_empty: bool,
    ) -> Result<Self, Fault> {
        let record = match load(&**disk).map_err(|e| corrupt(path, e))? {
            Some(record) => record,
            None => create_record(&**disk, started_empty)?,
        };
        if record.rejected {
            return Err(reused_id_fault(member));
        }

        let participation = watch::Sender::new(Participation::Pending);
        Ok(Self {
            member,
            started_empty,
            disk: Arc::downgrade(disk),
            record: Mutex::new(record),
            participation,
        })
    }

    /// Makes a change durable before anything can read it.
    fn update(&self, change: impl FnOnce(&mut RosterRecord)) -> Result<(), Fault> {
        let mut record = self.record.lock();
        let mut next = record.clone();
        change(&mut next);
        if next.known == record.known && next.rejected == record.rejected {
            return Ok(());
        }

        let ended = || Fault::new(Code::UNREACHABLE, "this member is shutting down");
        save(&*self.disk.upgrade().ok_or_else(ended)?, &next)?;
        *record = next;
        Ok(())
    }

    pub(super) fn known(&self) -> StoreIds {
        self.record.lock().known.clone()
    }

    /// Adds the stores of other members. A member's first store stays for good.
    pub(super) fn learn(&self, mut stores: StoreIds) -> Result<(), Fault> {
        stores.remove(&self.member);
        self.update(|record| {
            for (member, store) in stores {
                record.known.entry(member).or_insert(store);
            }
        })
    }

    /// Adds this member's own store, so that the others learn it.
    pub(super) fn add_own_store(&self) -> Result<(), Fault> {
        self.update(|record| {
            record.known.insert(self.member, record.own);
        })
    }

    /// The member with its store, if that is known.
    pub(super) fn store_of(&self, member: u64) -> Option<pb::MemberStore> {
        let store = *self.record.lock().known.get(&member)?;
        Some(pb::MemberStore { member, store })
    }

    /// Compares this member's store id with the one that a peer has `expected`. On a mismatch, this
    /// member stops taking part in the cluster.
    ///
    /// # Errors
    /// `MEMBER_ID_REUSED`.
    pub(super) fn verify_own_store_or_end(&self, expected: u64) -> Result<(), Fault> {
        if expected == self.record.lock().own {
            return Ok(());
        }
        // The peer may have met this member before it had a roster. The store of that time has a
        // log, so an empty store cannot be the same one.
        if expected == UNNAMED && !self.started_empty {
            return Ok(());
        }
        Err(self.reject())
    }

    /// Rejects a message if the roster has another store id for its sender. [`UNNAMED`] in the
    /// roster matches every id.
    ///
    /// # Errors
    /// `MEMBER_ID_REUSED`.
    pub(super) fn check_sender(&self, sender: &pb::MemberStore) -> Result<(), Fault> {
        match self.store_of(sender.member) {
            Some(known) if known.store != sender.store && known.store != UNNAMED => {
                Err(reused_id_fault(sender.member))
            }
            _ => Ok(()),
        }
    }

    /// Ends this member's part in the cluster, because a peer knows it with another store. Returns
    /// the fault with which it must end.
    pub(super) fn reject(&self) -> Fault {
        // Record the rejection only for a store that started empty. A store with a log may try
        // again at its next start, because the peer may be a stray member of a former cluster.
        let is_permanent = self.started_empty;
        if let Err(fault) = self.update(|record| record.rejected = is_permanent) {
            tracing::warn!(%fault, "cannot record that this member was rejected");
        }
        self.end(reused_id_fault(self.member));
        reused_id_fault(self.member)
    }

    /// Rejects Raft's messages from now on.
    pub(super) fn end(&self, fault: Fault) {
        self.participation.send_replace(Participation::Ended(fault));
    }

    /// Lets Raft's messages in, unless this member was rejected.
    pub(super) fn activate(&self) {
        self.participation.send_modify(|participation| {
            if matches!(participation, Participation::Pending) {
                *participation = Participation::Active;
            }
        });
    }

    /// Waits until this member may take part.
    ///
    /// # Errors
    /// The fault of [`Self::wait_until_ended`].
    pub(super) async fn wait_until_active(&self) -> Result<(), Fault> {
        // The wait cannot fail, because the sender lives as long as `self`.
        drop(
            self.participation
                .subscribe()
                .wait_for(|participation| !matches!(participation, Participation::Pending))
                .await,
        );
        match &*self.participation.borrow() {
            Participation::Ended(fault) => Err(fault.clone()),
            Participation::Pending | Participation::Active => Ok(()),
        }
    }

    /// Returns once this member must end, with the reason.
    pub(super) async fn wait_until_ended(&self) -> Fault {
        let mut participation = self.participation.subscribe();
        loop {
            if let Participation::Ended(fault) = &*participation.borrow_and_update() {
                return fault.clone();
            }
            // The sender lives as long as `self`.
            let _changed = participation.changed().await;
        }
    }

    pub(super) fn is_pending(&self) -> bool {
        matches!(*self.participation.borrow(), Participation::Pending)
    }
}

fn load(disk: &dyn Disk) -> io::Result<Option<RosterRecord>> {
    let records = disk.scan(KEY)?;
    records.first().map(|(_, bytes)| decode(bytes)).transpose()
}

/// Gives the store its id, and saves that with an empty roster.
fn create_record(disk: &dyn Disk, started_empty: bool) -> Result<RosterRecord, Fault> {
    let own = if started_empty {
        rand::random_range(UNNAMED + 1..u64::MAX)
    } else {
        // A log without a roster comes from a restore, or is older than rosters.
        UNNAMED
    };
    let record = RosterRecord {
        own,
        ..RosterRecord::default()
    };
    save(disk, &record)?;
    Ok(record)
}

fn save(disk: &dyn Disk, record: &RosterRecord) -> Result<(), Fault> {
    let written =
        encode(record).and_then(|bytes| disk.write(vec![DiskWrite::Put(KEY.to_vec(), bytes)]));
    written.map_err(|e: io::Error| {
        Fault::new(
            Code::STORE_WRITE_FAILED,
            format!("cannot write the ids of the members' stores: {e}"),
        )
        .hint("check the data directory")
    })
}

fn reused_id_fault(member: u64) -> Fault {
    let message = format!(
        "member {member} has already run with another data directory; without its votes and its \
         log, it cannot take part again"
    );
    Fault::new(Code::MEMBER_ID_REUSED, message).hint(format!(
        "put the former data directory back, or replace the member: kctl cluster remove \
         {member}, then start it with a new id, an empty data_dir and `join` in its \
         configuration (Helm: an entry in `joined`)"
    ))
}
