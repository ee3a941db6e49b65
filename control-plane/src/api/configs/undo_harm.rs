//! Undoes a revision of plugin configurations that its watch found harmful, as `kctl config undo` would.
//!
//! The verdict is replicated, so a new leader goes on with it.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::GroupName;
use kctl_shared::proto::v1;
use kctl_shared::spec::Failure;
use tokio::time::Instant;

use super::ConfigUpdate;
use crate::access::{Caller, Privilege};
use crate::api::Api;
use crate::state::CONTROL_PLANE;
use crate::state::command::Command;
use crate::state::configs::WatchOutcome;
use crate::state::operation::TrafficCheck;

const RETRY: Duration = Duration::from_millis(500);
/// After this time of failures, the undo is left to a person.
const PATIENCE: Duration = Duration::from_secs(60);

impl Api {
    /// Runs until it is dropped; idle while this member does not lead.
    pub async fn undo_harmful_revisions(self) {
        let mut applied = self.consensus.watch_applied();
        let mut begun = BTreeMap::new();
        loop {
            let due: Vec<_> = self.consensus.with_state(|state| {
                let newest = state
                    .groups
                    .iter()
                    .filter_map(|(name, group)| Some((name, group.configs.newest()?)));
                newest
                    .filter_map(|(name, r)| Some(((name.clone(), r.number), r.undo_due()?.clone())))
                    .collect()
            });
            let leads = self.publisher.leads();
            begun.retain(|revision, _| leads && due.iter().any(|(other, _)| other == revision));
            if due.is_empty() && applied.changed().await.is_err() {
                return;
            }

            let undos = due.iter().filter(|_| leads).map(|(revision, harm)| {
                let is_last_try = begun
                    .entry(revision.clone())
                    .or_insert_with(Instant::now)
                    .elapsed()
                    > PATIENCE;
                self.undo_or_give_up(&revision.0, revision.1, harm, is_last_try)
            });
            Caller {
                name: CONTROL_PLANE.into(),
                right: Privilege::All,
            }
            .scope(join_all(undos))
            .await;
            if !due.is_empty() {
                tokio::time::sleep(RETRY).await;
            }
        }
    }

    async fn undo_or_give_up(
        &self,
        group: &GroupName,
        revision: u32,
        harm: &Failure,
        is_last_try: bool,
    ) {
        let why = match self.undo_revision(group, revision, harm).await {
            Ok(v1::ConfigsAccepted { revision: 1.., .. }) => return,
            Ok(accepted) => match accepted
                .comparison
                .and_then(|found| found.problems.into_iter().next())
            {
                Some(problem) => Failure::new(Code::parse(&problem.code), problem.message),
                None => Failure::new(
                    Code::CONFIG_CHANGED,
                    "the former revision does not differ from Kong's configurations",
                ),
            },
            Err(fault) if is_last_try => fault.into(),
            Err(fault) => {
                return tracing::warn!(%group, revision, %fault, "cannot undo a harmful revision yet");
            }
        };

        let outcome = WatchOutcome {
            harm: Some(harm.clone()),
            undo_failure: Some(why),
            ..WatchOutcome::default()
        };
        let command = Command::ConcludeWatch {
            group: group.clone(),
            revision,
            outcome,
        };
        if let Err(fault) = self.propose_as_control_plane(command).await {
            tracing::warn!(%group, revision, %fault, "cannot record that an undo failed");
        }
    }

    async fn undo_revision(
        &self,
        group: &GroupName,
        revision: u32,
        harm: &Failure,
    ) -> Result<v1::ConfigsAccepted, Fault> {
        let request = v1::UndoConfigsRequest {
            group: group.to_string(),
            to: revision - 1,
            request_id: uuid::Uuid::new_v4().to_string(),
            reason: format!("revision {revision} did harm: {}", harm.code),
            dry_run: false,
        };
        let update = self.change_for_undo(&request).await?;
        let update = ConfigUpdate {
            base: Some(revision),
            check: TrafficCheck::Off,
            ..update
        };
        self.try_apply(update).await
    }
}
