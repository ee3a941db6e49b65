//! Waits until the control plane and the agent that `--local` runs inside this process are idle.
//!
//! Both end with the command, so no process would continue their work. Before a command, kctl
//! finishes the work of an earlier command that was killed. Afterwards it waits for the command's
//! own work. Work that may not go on without the user is left to a later command.
//!
//! A change is all that one command does. Each of its steps runs operations, or writes plugin
//! configurations to Kong.

use std::time::Duration;

use kctl_client::client::OperationApi;
use kctl_client::command_effect::CommandEffect;
use kctl_client::output::warn;
use kctl_client::progress::outcome::describe_remainder;
use kctl_client::progress::{self, verdict};
use kctl_client::query::fetch_change;
use kctl_client::{Client, note, plain_note};
use kctl_kong_adapter::Kong;
use kctl_protocol::change::{ChangeStepKind, ChangeStepState};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::operation::{OperationKind, Phase};
use kctl_protocol::proto::v1::{
    ChangeView, GetOperationRequest, NodePluginView, NodeView, OperationView, StatusView, WaitingOn,
};
use kctl_protocol::runtime::Poller;
use kctl_protocol::spec::{KongState, StepWord};
use kctl_protocol::time::Timestamp;
use kctl_protocol::word::{Tone, mark};
use tokio::time::Instant;

use super::LocalRequest;

const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// How long work must be blocked until kctl leaves it to a later command. A Kong may just be
/// unready after a reload.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(3);
/// How long kctl waits for nginx's workers from before a reload. A websocket can keep them alive
/// for days.
const OLD_WORKERS_SECONDS: i64 = 60;
/// How long a command waits while the agent compares Kong's plugin configurations with the declared
/// ones. This may never end if another tool keeps undoing the agent's repairs.
const COMPARISON_TIMEOUT: Duration = Duration::from_mins(1);
/// How long an undo waits for the removals and the remaining steps of earlier commands.
const TIMEOUT_BEFORE_UNDO: Duration = Duration::from_secs(3);
/// How long a change waits for the old workers that use a plugin server. Those without long
/// requests end sooner.
const OLD_SERVERS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a command waits for the second part of a plugin's database migrations to begin. The
/// control plane requests it with its first heartbeat after the old workers have ended.
const MIGRATIONS_START_TIMEOUT: Duration = Duration::from_secs(10);

/// Finishes what a killed command has left, and tells how it ended.
pub(crate) async fn finish_earlier_work(
    client: &Client,
    request: &LocalRequest,
) -> Result<(), Fault> {
    let view = client.status().await?;
    // The status lists only operations that have not ended. A paused one waits for the user.
    let unfinished: Vec<_> = view
        .operations
        .iter()
        .filter(|operation| operation.phase != Phase::Paused)
        .collect();
    let changes = list_unfinished_changes(&view);
    announce_earlier_work(&view, &changes, &unfinished);

    // A removal that waits for old workers must not hold up an undo. Nor must a change of several
    // steps, which the undo may be about to stop.
    let only_removals = !unfinished.is_empty()
        && unfinished
            .iter()
            .all(|operation| operation.kind == OperationKind::Remove);
    if request.is_undo && (only_removals || !changes.is_empty()) {
        let _unfinished =
            tokio::time::timeout(TIMEOUT_BEFORE_UNDO, wait_until_idle(client, request.effect))
                .await;
    } else {
        wait_until_idle(client, request.effect).await?;
    }

    for operation in unfinished {
        report_earlier_operation(client, &operation.id).await?;
    }
    for change in changes {
        let latest = fetch_change(client, &change.group, change.id).await?;
        match describe_remainder(&latest, client.is_local) {
            Some(text) => note!("{text}"),
            None => plain_note!("✔ finished   change {}", change.id),
        }
    }
    Ok(())
}

fn announce_earlier_work(
    view: &StatusView,
    changes: &[&ChangeView],
    operations: &[&OperationView],
) {
    for change in changes {
        plain_note!(
            "… finishing  change {}, which an earlier command began",
            change.id
        );
    }
    for operation in operations {
        plain_note!(
            "… finishing  {} {}, which an earlier command began",
            operation.verb(),
            operation.plugins.join(" ")
        );
    }
    if has_unfinished_config_change(view) {
        plain_note!(
            "… finishing  a change of configurations, which an earlier command began: \
             kctl history --local"
        );
    }
}

/// Prints whether the operation of an earlier command has succeeded, has failed or still waits.
async fn report_earlier_operation(client: &Client, id: &str) -> Result<(), Fault> {
    let request = GetOperationRequest { id: id.to_owned() };
    let latest = client.unary(OperationApi::get, request).await?;
    let what = format!("{} {}", latest.kind, latest.plugins.join(" "));
    if !progress::is_done(&latest) {
        note!("▲ {what} still waits: {}", latest.label().suggest("status"));
        return Ok(());
    }

    // `ensure_succeeded` prints a failure itself. That failure belongs to the earlier command, so
    // it does not fail this one.
    if verdict::ensure_succeeded(client, &latest).is_ok() {
        plain_note!("✔ finished   {what}");
    }
    Ok(())
}

/// Says which configurations the agent has restored by itself since `start`.
pub(crate) async fn report_repairs(client: &Client, start: Timestamp) -> Result<(), Fault> {
    let start = start.to_proto();
    for change in client.status().await?.changes {
        let at = change.created_at.unwrap_or_default();
        let is_new = (at.seconds, at.nanos) >= (start.seconds, start.nanos);
        let mut steps = change.steps.iter();
        if is_new && steps.any(|step| step.kind == ChangeStepKind::Repair) {
            for line in change.lines() {
                note!("↺ Change {} has {line}", change.id);
            }
        }
    }
    Ok(())
}

/// Waits while operations advance or the agent acts. `effect` says whether the user's command
/// changes anything; only then does the agent also repair the node.
pub(crate) async fn wait_until_idle(client: &Client, effect: CommandEffect) -> Result<(), Fault> {
    let start = Instant::now();
    let mut last_activity = start;
    loop {
        let view = client.status().await?;
        let will_repair = effect == CommandEffect::Changes && view.nodes.iter().any(needs_repair);
        let is_comparing = view.groups.iter().any(|group| group.configs_comparing)
            && start.elapsed() < COMPARISON_TIMEOUT;
        let has_work_left = is_unfinished(&view) || will_repair;

        if is_working(&view) || is_comparing {
            last_activity = Instant::now();
        } else {
            // Work that is left but does not advance is blocked, but may still go on.
            let may_resume = has_work_left && last_activity.elapsed() <= BLOCKED_TIMEOUT;
            if !may_resume {
                return Ok(());
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits for the second part of a plugin's database migrations, which runs only once no old worker
/// is left.
pub(crate) async fn wait_for_migrations(client: &Client, gateway: &Kong) {
    if gateway.has_migrations_to_finish() {
        // The leader does not show a teardown that it defers.
        let nodes = client.status().await.unwrap_or_default().nodes;
        let mut conditions = nodes.iter().flat_map(|node| &node.conditions);
        if !conditions.any(|condition| condition.code == Code::MIGRATIONS_UNFINISHED)
            && gateway.has_migrations_to_finish()
        {
            plain_note!(
                "the teardown of a migration runs with a later command, once it is due: kctl status --local"
            );
            return;
        }
        // After a rollback, the check finds nothing to finish.
        plain_note!("… checking   the migrations");
    }
    let poller = Poller::every(POLL_INTERVAL);
    let is_done = || !gateway.is_changing() && !gateway.has_migrations_to_finish();
    let is_done_in_time = poller
        .for_at_most(MIGRATIONS_START_TIMEOUT)
        .until(is_done)
        .await;
    if !is_done_in_time {
        // Give up on migrations that have not begun, but never interrupt one that runs.
        poller.until(|| !gateway.is_changing()).await;
    }
    warn(
        gateway
            .unfinished_migrations()
            .map(|why| format!("{}; to try again: kctl status --local", why.message)),
    );
}

/// Waits briefly until the agent has stopped the plugin servers that only old workers use. It does
/// so once the last old worker has exited. Warns if such a server still runs.
pub(crate) async fn wait_for_old_servers(gateway: &Kong, effect: CommandEffect) {
    let limit = if effect == CommandEffect::Changes {
        OLD_SERVERS_TIMEOUT
    } else {
        Duration::ZERO
    };
    let poller = Poller::every(POLL_INTERVAL).for_at_most(limit);
    if !poller.until(|| gateway.old_servers().is_empty()).await {
        warn([
            "old workers still use a former plugin server; to end it after them: \
             kctl status --local",
        ]);
    }
}

/// Whether an operation, a write of configurations or a change has neither ended nor paused.
pub fn is_unfinished(view: &StatusView) -> bool {
    view.operations
        .iter()
        .any(|operation| operation.phase != Phase::Paused)
        || has_unfinished_config_change(view)
        || !list_unfinished_changes(view).is_empty()
}

/// The running changes that are not paused. This leaves out a change whose only step is running,
/// because the status lists that step's operation or write already.
fn list_unfinished_changes(view: &StatusView) -> Vec<&ChangeView> {
    view.changes
        .iter()
        .filter(|change| change.is_running() && !is_paused(view, change))
        .filter(|change| change.steps.len() > 1 || is_between_steps(change))
        .collect()
}

fn is_paused(view: &StatusView, change: &ChangeView) -> bool {
    view.operations
        .iter()
        .any(|operation| operation.change == change.id && operation.phase == Phase::Paused)
}

/// Whether the leader is about to start the next step of the change, or to stop it.
fn is_between_steps(change: &ChangeView) -> bool {
    change.is_running()
        && change
            .steps
            .iter()
            .all(|step| step.state != ChangeStepState::Running)
}

fn has_unfinished_config_change(view: &StatusView) -> bool {
    view.groups
        .iter()
        .any(|group| group.configs_waiting.is_some())
}

/// Whether something is in progress that ends by itself.
pub fn is_working(view: &StatusView) -> bool {
    let operation_advances = view
        .operations
        .iter()
        .filter(|operation| operation.phase != Phase::Paused)
        .any(|operation| operation.waiting_on.iter().all(ends_by_itself));
    let configs_advance = view
        .groups
        .iter()
        .filter_map(|group| group.configs_waiting.as_ref())
        .any(ends_by_itself);
    let is_agent_busy = view
        .nodes
        .iter()
        .flat_map(|node| &node.plugins)
        .any(is_being_changed);
    let starts_step = view.changes.iter().any(is_between_steps);
    operation_advances || configs_advance || starts_step || is_agent_busy
}

fn is_being_changed(plugin: &NodePluginView) -> bool {
    let has_error = !plugin.code.is_empty();
    if has_error {
        return false;
    }
    // The agent acts in the states that `kctl status` displays as busy, and during a rollback.
    let (tone, _symbol) = mark(&plugin.state);
    tone == Tone::Busy || plugin.state == StepWord::RollingBack
}

/// Whether a wait is worth sitting through, because it needs nothing from the user.
fn ends_by_itself(wait: &WaitingOn) -> bool {
    let is_overdue = |since: prost_types::Timestamp| {
        jiff::Timestamp::now().as_second() - since.seconds > OLD_WORKERS_SECONDS
    };
    match Code::parse(&wait.reason) {
        // The workers from before a reload usually exit soon, but may not for days.
        Code::OLD_WORKERS => !wait.since.is_some_and(is_overdue),
        reason => progress::is_routine_wait(&reason),
    }
}

/// Whether Kong runs, but a plugin on it differs from the desired state.
fn needs_repair(node: &NodeView) -> bool {
    let differs = |state: &String| *state == StepWord::Pending || *state == StepWord::Drifted;
    node.kong_state == KongState::Running
        && node.plugins.iter().any(|plugin| differs(&plugin.state))
}
