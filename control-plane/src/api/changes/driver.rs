//! The leader's task that starts each step of a change when it is due.
//!
//! It decides nothing: [`progress::find_due`] reads the replicated state, so
//! a new leader continues. Changes advance side by side, so that an undo never waits for an agent
//! that another change has asked.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use kctl_admission::change::steps::is_transient;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_state::state::ClusterState;
use kctl_state::state::changes::ChangeRecord;
use kctl_state::state::changes::progress::{self, Due};
use kctl_state::state::command::Command;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::steps::StepRunner;
use crate::access::{Caller, Privilege};
use crate::api::LocalMember;

const RETRY_DELAY: Duration = Duration::from_millis(500);
/// A step that cannot start for this long stops its change. An agent or a Kong restarts sooner.
const GIVE_UP_AFTER: Duration = Duration::from_mins(2);

/// A group, and the number of one of its changes.
type ChangeKey = (GroupName, u32);

/// Why the leader's last attempt to start the next step of a change has failed.
pub type StepObstacles = BTreeMap<ChangeKey, Fault>;

pub struct StepDriver {
    pub member: Arc<LocalMember>,
    pub steps: Arc<StepRunner>,
    pub obstacles: Arc<Mutex<StepObstacles>>,
}

impl StepDriver {
    /// Runs until it is dropped; idle while this member does not lead.
    pub async fn run(self) {
        let mut leadership = self.member.consensus.watch_leadership();
        while leadership
            .wait_for(|leadership| leadership.is_leader)
            .await
            .is_ok()
        {
            tokio::select! {
                biased;
                () = self.member.consensus.wait_until_deposed() => {
                    self.obstacles.lock().clear();
                }
                () = self.advance_due_changes() => return,
            }
        }
    }

    /// Returns only when Raft has stopped.
    async fn advance_due_changes(&self) {
        let mut applied = self.member.consensus.watch_applied();
        let mut tasks = FuturesUnordered::new();
        let mut advancing = BTreeSet::new();
        loop {
            for key in self.member.with_state(list_due_changes) {
                if advancing.insert(key.clone()) {
                    tasks.push(async move {
                        self.advance_change(&key).await;
                        key
                    });
                }
            }
            tokio::select! {
                biased;
                Some(key) = tasks.next() => { advancing.remove(&key); }
                changed = applied.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Retries until the change has moved on by one step, or has stopped.
    async fn advance_change(&self, key: &ChangeKey) {
        let (group, change) = key;
        // Without the reports, admission would leave out checks such as the rehearsal.
        self.member.wait_for_reports(group).await;
        let mut start = Instant::now();
        while let Err(fault) = self.try_advance(key, start.elapsed() > GIVE_UP_AFTER).await {
            tracing::warn!(%group, change, %fault, "cannot start the next step of a change yet");
            // Upgrading the agents may take days.
            if fault.code == Code::FORMAT_MISMATCH {
                start = Instant::now();
            }
            self.obstacles.lock().insert(key.clone(), fault);
            tokio::time::sleep(RETRY_DELAY).await;
        }
        self.obstacles.lock().remove(key);
    }

    /// Starts the due step, and commits that. Commits a failure instead, which stops the change,
    /// unless the error is temporary and a retry may follow.
    async fn try_advance(&self, key: &ChangeKey, is_last_try: bool) -> Result<(), Fault> {
        self.member.confirm_leadership().await?;
        let Some((change, due)) = self.member.with_state(|state| find_due(state, key)) else {
            return Ok(());
        };
        let (group, _) = key;
        let failure = match due {
            Due::Stop(failure) => Some(failure),
            Due::Start => {
                // The author's rights were checked when the change began.
                let author = Caller {
                    name: change.author.clone(),
                    privilege: Privilege::All,
                };
                let start = self.steps.start_next_step(group, &change);
                match author.scope(start).await {
                    Err(fault) if is_transient(&fault.code) && !is_last_try => return Err(fault),
                    result => result.err(),
                }
            }
        };
        let command = Command::AdvanceChange {
            group: group.clone(),
            change: change.number,
            step: change.started,
            failure,
        };
        self.member
            .propose_as_control_plane(command)
            .await
            .map(drop)
    }
}

fn list_due_changes(state: &ClusterState) -> Vec<ChangeKey> {
    let mut keys = Vec::new();
    for (name, group) in &state.groups {
        for change in &group.changes {
            if progress::find_due(state, group, change).is_some() {
                keys.push((name.clone(), change.number));
            }
        }
    }
    keys
}

fn find_due(state: &ClusterState, (group, number): &ChangeKey) -> Option<(ChangeRecord, Due)> {
    let group = state.groups.get(group)?;
    let change = group.change(*number)?;
    Some((change.clone(), progress::find_due(state, group, change)?))
}
