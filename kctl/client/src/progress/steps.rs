//! Polls a change until the leader has started one of its steps, or until it has ended.

use std::time::Duration;

use kctl_protocol::change::ChangeStepState;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{
    ChangeView, ConfigChange, ErrorView, GetChangeRequest, OperationAccepted, WaitingOn,
};
use kctl_protocol::runtime::Poller;
use kctl_protocol::suggestion::SuggestedCommand;
use tokio::time::Instant;

use crate::client::ChangeApi;
use crate::options::FlowArgs;
use crate::progress::WaitThrottle;
use crate::query::fetch_change;
use crate::{CliError, CommandContext, CommandOutcome};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A step usually starts at once. After this time, the command prints the error that holds it up.
const LONG_WAIT: Duration = Duration::from_secs(10);

/// What a step has started. All of it is empty if the step had nothing to do.
#[derive(Debug)]
pub struct StartedStep {
    pub operations: Vec<OperationAccepted>,
    /// The revision (numbered version) of the group's configurations that the step has written.
    pub revision: Option<u32>,
    /// What that revision changes.
    pub configs: Vec<ConfigChange>,
}

/// Keeps `change` up to date until step `index` has started. `None` if the change stopped before
/// it.
pub async fn wait_for_step(
    ctx: &CommandContext,
    change: &mut ChangeView,
    index: usize,
    flow: &FlowArgs,
) -> CommandOutcome<Option<StartedStep>> {
    poll_while(ctx, change, flow, |change| is_pending(change, index)).await?;
    let step = change.steps.get(index);
    let Some(step) = step.filter(|step| step.state != ChangeStepState::Skipped) else {
        return Ok(None);
    };
    let request = GetChangeRequest {
        group: change.group.clone(),
        id: change.id,
        brief: false,
        // The caller masks the values of `DECK_` variables itself, unless `--show-env-values` is
        // set.
        with_variable_values: true,
    };
    let answer = ctx.client.unary(ChangeApi::get, request).await;
    let all_steps = answer
        .map_err(|fault| hint_at_history(fault, change))?
        .steps;
    let details = all_steps.into_iter().nth(index).unwrap_or_default();
    Ok(Some(StartedStep {
        operations: details.operations,
        revision: (step.revision != 0).then_some(step.revision),
        configs: details.configs,
    }))
}

fn is_pending(change: &ChangeView, index: usize) -> bool {
    let step = change.steps.get(index);
    step.is_some_and(|step| step.state == ChangeStepState::Pending)
}

/// Keeps `change` up to date until it has ended.
pub async fn wait_for_end(
    ctx: &CommandContext,
    change: &mut ChangeView,
    flow: &FlowArgs,
) -> CommandOutcome {
    poll_while(ctx, change, flow, ChangeView::is_running).await
}

async fn poll_while(
    ctx: &CommandContext,
    change: &mut ChangeView,
    flow: &FlowArgs,
    must_wait: impl Fn(&ChangeView) -> bool,
) -> CommandOutcome {
    let poller = Poller::every(POLL_INTERVAL).for_at_most(flow.timeout);
    let start = Instant::now();
    let mut waits = WaitThrottle::new(flow.progress, flow.timeout);
    loop {
        let latest = fetch_change(&ctx.client, &change.group, change.id).await;
        *change = latest.map_err(|fault| hint_at_history(fault, change))?;
        if !must_wait(change) {
            return Ok(());
        }
        if let Some(wait) = describe_wait(change, start.elapsed()) {
            waits.show(&wait);
        }
        poller.pause().await.map_err(|_| CliError::Unfinished)?;
    }
}

/// If no member answers any more, the hint says how to see the change later.
fn hint_at_history(fault: Fault, change: &ChangeView) -> CliError {
    let history = SuggestedCommand::new("history")
        .arg(change.id)
        .group(&change.group);
    CliError::from(fault).while_following(history)
}

fn describe_wait(change: &ChangeView, elapsed: Duration) -> Option<WaitingOn> {
    let id = change.id;
    let (reason, message) = match &change.obstacle {
        Some(ErrorView { code, message }) if elapsed > LONG_WAIT => (
            code.clone(),
            format!("change {id} waits: {message}   {code}"),
        ),
        _ => {
            let step = change.steps.iter().chain(&change.way_back).find(|step| {
                step.state == ChangeStepState::Running || step.state == ChangeStepState::Pending
            })?;
            (
                Code::IN_PROGRESS.into(),
                format!("change {id} waits at its step `{}`", step.kind),
            )
        }
    };
    Some(WaitingOn {
        reason,
        message,
        ..WaitingOn::default()
    })
}
