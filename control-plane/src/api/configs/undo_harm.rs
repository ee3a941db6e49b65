//! The leader's task that undoes harmful revisions of plugin configurations.
//!
//! After a revision is applied, the leader watches the traffic and commits a verdict. The verdict
//! is replicated, so a new leader continues the undo. If the undo fails, the task records why.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kctl_admission::configs::update::ConfigUpdate;
use kctl_admission::revision::list_revertible_plugins;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_protocol::spec::Failure;
use kctl_state::state::command::Command;
use kctl_state::state::configs::WatchOutcome;
use kctl_state::state::operation::{RequestKey, TrafficCheck};
use kctl_state::state::{CONTROL_PLANE, ClusterState};
use tokio::time::Instant;

use super::ConfigApi;
use super::apply::NO_REVISION;
use crate::access::{Caller, Privilege};

const RETRY_DELAY: Duration = Duration::from_millis(500);
/// After this time of failures, the undo is left to a person.
const GIVE_UP_AFTER: Duration = Duration::from_mins(1);

/// A group, and the number of one of its revisions.
type RevisionKey = (GroupName, u32);

/// The revisions that must be undone, each with the harm that it did.
fn harmful_revisions(state: &ClusterState) -> BTreeMap<RevisionKey, Failure> {
    let mut revisions = BTreeMap::new();
    for (name, group) in &state.groups {
        if let Some(newest) = group.configs.newest()
            && let Some(harm) = newest.undo_due()
        {
            revisions.insert((name.clone(), newest.number), harm.clone());
        }
    }
    revisions
}

/// Explains why an undo stored no revision: its comparison found a problem, or no difference.
fn explain_missing_revision(response: v1::ConfigsAccepted) -> Failure {
    let problems = response.comparison.unwrap_or_default().problems;
    match problems.into_iter().next() {
        Some(problem) => Failure::new(Code::parse(&problem.code), problem.message),
        None => Failure::new(
            Code::CONFIG_CHANGED,
            "Kong has the former configurations already",
        ),
    }
}

/// Runs until it is dropped; idle while this member does not lead.
pub(crate) async fn undo_harmful_revisions(configs: Arc<ConfigApi>) {
    let mut applied = configs.member.consensus.watch_applied();
    let mut first_attempts: BTreeMap<RevisionKey, Instant> = BTreeMap::new();
    loop {
        let revisions = configs.member.with_state(harmful_revisions);
        let is_leader = configs.member.consensus.is_leader();
        first_attempts.retain(|key, _| is_leader && revisions.contains_key(key));

        if revisions.is_empty() {
            if applied.changed().await.is_err() {
                return;
            }
            continue;
        }
        if is_leader {
            undo_all(&configs, &revisions, &mut first_attempts).await;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Makes one attempt for each revision, all at the same time.
async fn undo_all(
    configs: &ConfigApi,
    revisions: &BTreeMap<RevisionKey, Failure>,
    first_attempts: &mut BTreeMap<RevisionKey, Instant>,
) {
    let mut undos = Vec::new();
    for (key, harm) in revisions {
        let first_attempt = first_attempts
            .entry(key.clone())
            .or_insert_with(Instant::now);
        let is_last_try = first_attempt.elapsed() > GIVE_UP_AFTER;
        let (group, number) = key;
        undos.push(undo_or_give_up(configs, group, *number, harm, is_last_try));
    }

    // The undo runs the code of a request, whose access checks need a caller.
    let caller = Caller {
        name: CONTROL_PLANE.into(),
        privilege: Privilege::All,
    };
    caller.scope(join_all(undos)).await;
}

/// Tries the undo once. If it cannot succeed, or this is the last try, records the failure.
async fn undo_or_give_up(
    configs: &ConfigApi,
    group: &GroupName,
    revision: u32,
    harm: &Failure,
    is_last_try: bool,
) {
    let failure = match undo_revision(configs, group, revision, harm).await {
        Ok(response) if response.revision == NO_REVISION => explain_missing_revision(response),
        // The undo was stored as a new revision.
        Ok(_) => return,
        // The undo waits until an agent is upgraded.
        Err(fault) if is_last_try && fault.code != Code::FORMAT_MISMATCH => fault.into(),
        Err(fault) => {
            return tracing::warn!(
                %group,
                revision,
                %fault,
                "cannot undo a harmful revision yet"
            );
        }
    };

    let outcome = WatchOutcome {
        harm: Some(harm.clone()),
        undo_failure: Some(failure),
        ..WatchOutcome::default()
    };
    let command = Command::ConcludeWatch {
        group: group.clone(),
        revision,
        outcome,
    };
    if let Err(fault) = configs.member.propose_as_control_plane(command).await {
        tracing::warn!(%group, revision, %fault, "cannot record that an undo failed");
    }
}

async fn undo_revision(
    configs: &ConfigApi,
    group: &GroupName,
    revision: u32,
    harm: &Failure,
) -> Result<v1::ConfigsAccepted, Fault> {
    let plugins = configs.member.with_state(|state| {
        let harmful = state.groups.get(group)?.configs.revision(revision)?;
        Some(list_revertible_plugins(state, group, harmful))
    });
    // Nobody is there to decide on a conflict, so the undo leaves such edits in place.
    let overwrites = false;
    let request = configs
        .request_revert(group, revision, &plugins.unwrap_or_default(), overwrites)
        .await?;
    let key = RequestKey {
        id: uuid::Uuid::new_v4().to_string(),
        body: String::new(),
    };
    let update = ConfigUpdate {
        reason: format!("the change did harm: {}", harm.code),
        undo_to: Some(revision - 1),
        reverts: Some(revision),
        is_rescue: true,
        // Do not undo a revision that a person has added meanwhile.
        base: Some(revision),
        // Do not watch the undo itself, or it could be undone in turn.
        check: TrafficCheck::Off,
        ..ConfigUpdate::new(group.clone(), request, key)
    };
    configs.try_apply(update).await
}
