//! `--local`: runs a command on the Kong of this machine, with a member and an agent inside this
//! process.
//!
//! 1. Lock the data directory ([`directory`]), and find Kong ([`kong`]).
//! 2. Start the member and the agent ([`daemons`]).
//! 3. Finish earlier work, run the command, and wait until the daemons are idle ([`settle`]).
//!
//! They are the same member and agent as in a cluster, and the commands are the same too. Both can
//! be killed at any moment, so the next command only has to start them again and wait.

mod daemons;
pub mod directory;
mod kong;
mod settle;

use std::path::PathBuf;
use std::time::Duration;

use kctl_client::command_effect::CommandEffect;
use kctl_client::{CliError, Client, CommandOutcome, output, plain_note};
use kctl_protocol::spec::{KongFacts, KongRole};
use kctl_protocol::time::Timestamp;

use daemons::Daemons;
use directory::LocalDirectory;

/// How long the agent measures traffic before a change, if Kong's logs give no baseline.
const BASELINE: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub struct LocalRequest {
    pub conf: Option<PathBuf>,
    pub prefix: Option<PathBuf>,
    pub effect: CommandEffect,
    /// The command installs or removes plugins, or would do so without `--dry-run`.
    pub changes_plugins: bool,
    /// The command may start scratch Kongs to compare their answers.
    pub may_rehearse: bool,
    /// kctl compares the traffic before and after the change.
    pub is_watched: bool,
    /// An undo may end harm to clients, so it waits as little as possible.
    pub is_undo: bool,
    /// Equal for repeats of an undo or a removal. `None` for other commands.
    pub retry_key: Option<String>,
}

/// `command` gets the client of the member, and the request id for a [`LocalRequest::retry_key`].
pub async fn run(
    request: LocalRequest,
    command: impl AsyncFnOnce(Client, Option<String>) -> CommandOutcome,
) -> CommandOutcome {
    let directory = LocalDirectory::open()?;
    let started_at = Timestamp::now();
    let config = kong::find(&directory, &request)
        .await
        .inspect_err(|_| directory.remove_if_empty())?;
    let daemons = Daemons::start(&directory, config, &request)
        .inspect_err(|_| directory.remove_if_empty())?;
    // From here on, the commands that messages suggest get `--local`. The errors above must not,
    // because they may refer the user to a cluster.
    output::suggest_local_commands();
    let client = daemons.client.clone();
    let gateway = daemons.gateway.clone();

    let work = async {
        prepare_for_command(&daemons, &request).await?;

        // Until `end_command`, a repeat of an undo or a removal counts as a retry of this one.
        let request_id = match &request.retry_key {
            Some(key) => Some(directory.begin_command(key)?),
            None => None,
        };
        let outcome = command(client.clone(), request_id).await;
        let has_timed_out = matches!(outcome, Err(CliError::Unfinished));
        if has_timed_out {
            plain_note!(
                "nothing continues or watches the change until the next command with --local"
            );
            return outcome;
        }

        directory.end_command();
        settle::wait_until_idle(&client, request.effect).await?;
        if request.effect == CommandEffect::Changes {
            settle::report_repairs(&client, started_at).await?;
        }
        settle::wait_for_migrations(&client, &gateway).await;
        settle::wait_for_old_servers(&gateway, request.effect).await;
        outcome
    };
    let outcome = tokio::select! {
        outcome = work => outcome,
        fault = daemons.wait_for_failure() => Err(fault.into()),
    };

    daemons.stop().await;
    outcome
}

/// Waits for the daemons, for the work of earlier commands, and for a baseline of the traffic.
async fn prepare_for_command(daemons: &Daemons, request: &LocalRequest) -> CommandOutcome {
    let kong = daemons.wait_until_ready().await?;
    // A command that shows or steers an operation must not wait for that operation to end.
    if request.effect != CommandEffect::Intervenes {
        settle::finish_earlier_work(&daemons.client, request).await?;
    }
    if request.changes_plugins {
        warn_of_other_nodes(&kong);
    }
    // To tell whether the change harms clients, the agent needs the traffic from before it.
    if request.is_watched && !daemons.gateway.has_traffic_history() {
        plain_note!(
            "… measuring the traffic for {BASELINE:?}, \
             because Kong has no access log with times"
        );
        tokio::time::sleep(BASELINE).await;
    }
    Ok(())
}

fn warn_of_other_nodes(kong: &KongFacts) {
    let others = match kong.role {
        KongRole::ControlPlane => "Kong is a control plane. Its data planes",
        _ if !kong.datastore.is_empty() => "Kong has a database. Other nodes that share it",
        _ => return,
    };
    plain_note!(
        "▲ {others} need the same plugins and get the same configurations; \
         --local changes only this node"
    );
}
